// Lanes: the processes of each host, the correctness of their views, and their events.

/** What is most worth a sign, where there is room for one only. */
const CLASS_RANK = ["note", "process", "trouble", "quorum", "left", "joined", "fault", "failure", "message", "outcome"];
const classRank = run.classes.map((name) => CLASS_RANK.indexOf(name));
/** From this rank on, events are routine. They get labels only where a lane has few events in sight. */
const COMMON = CLASS_RANK.indexOf("failure");
/** A start is routine too, because the line of the process shows it. */
const rankOf = (event) => (["started", "ready"].includes(event.label) ? COMMON : classRank[event.cls]);
/** A lane has few events if it has this many pixels for each. */
const PIXELS_PER_EVENT = 30;
/** A lane does not repeat a label within this distance, in pixels. */
const REPEAT_DISTANCE = 240;
/** Distance of the lowest row of labels from the line of a process, in pixels. The bands of locks are in between. */
const LABELS_ABOVE = 24;
const LABEL_ROW = 14;
const HATCH = 5;

/** Draws the sign of a class of events at a place. */
function sign(ctx, name, x, y, r, colours) {
  ctx.fillStyle = ctx.strokeStyle = colours[name];
  ctx.lineWidth = 2;
  ctx.beginPath();
  switch (name) {
    case "joined":
      ctx.moveTo(x, y - r); ctx.lineTo(x + r, y + r * 0.8); ctx.lineTo(x - r, y + r * 0.8); ctx.closePath(); ctx.fill();
      break;
    case "left":
      ctx.moveTo(x, y + r); ctx.lineTo(x + r, y - r * 0.8); ctx.lineTo(x - r, y - r * 0.8); ctx.closePath(); ctx.fill();
      break;
    case "quorum":
      ctx.moveTo(x, y - r * 1.2); ctx.lineTo(x + r * 1.2, y); ctx.lineTo(x, y + r * 1.2); ctx.lineTo(x - r * 1.2, y); ctx.closePath(); ctx.fill();
      break;
    case "process":
      ctx.rect(x - r * 0.8, y - r * 0.8, r * 1.6, r * 1.6); ctx.fill();
      break;
    case "failure":
      cross(ctx, x, y, r * 0.8); ctx.stroke();
      break;
    case "trouble":
      ctx.moveTo(x, y - r * 1.2); ctx.lineTo(x, y + r * 0.3); ctx.moveTo(x, y + r * 0.8); ctx.lineTo(x, y + r * 1.2); ctx.stroke();
      break;
    case "outcome":
      ctx.arc(x, y, r * 0.8, 0, 7); ctx.stroke();
      break;
    default:
      ctx.arc(x, y, r * 0.9, 0, 7); ctx.fill();
  }
}

function cross(ctx, x, y, r) {
  ctx.moveTo(x - r, y - r); ctx.lineTo(x + r, y + r);
  ctx.moveTo(x + r, y - r); ctx.lineTo(x - r, y + r);
}

/** Draws the processes of a lane. `at` gives the x of a time. */
function drawLives(ctx, lane, place, at, colours) {
  const { y, left, right } = place;
  for (const process of run.processes) {
    if (process.host !== lane) continue;
    const [from, to] = [at(process.started), at(endOf(process))];
    if (to < left || from > right) continue;
    for (const stretch of process.stretches) {
      const [a, b] = [Math.max(left, at(stretch.from)), Math.min(right, at(stretch.to))];
      if (b < a) continue;
      const width = Math.max(1, b - a);
      ctx.fillStyle = process.member ? colours.process : colours.foreign;
      const thick = stretch.quorum === 2 ? 2 : 6;
      ctx.fillRect(a, y - thick / 2, width, thick);
      ctx.fillStyle = colours[`view-${stretch.view}`];
      ctx.fillRect(a, y + 8, width, 5);
    }
    for (const pause of process.pauses) {
      drawPause(ctx, Math.max(left, at(pause.from)), Math.min(right, at(pause.to)), y, colours);
    }
    drawEnds(ctx, process, from, to, place, colours);
  }
}

/** Draws the locks of a host for comparison: thin by the leader's table, thick by the local lease. */
function drawLocks(ctx, lane, place, at, colours) {
  const { y, left, right } = place;
  for (const lock of locks) {
    if (lock.lane !== lane) continue;
    const [a, b] = [Math.max(left, at(lock.at)), Math.min(right, at(lock.end))];
    if (b < a) continue;
    const width = Math.max(1, b - a);
    ctx.fillStyle = lock.isLocal ? colours.held : colours.leased;
    if (lock.isLocal) ctx.fillRect(a, y - 16, width, 6);
    else ctx.fillRect(a, y - 9, width, 2);
  }
}

function drawPause(ctx, a, b, y, colours) {
  if (b <= a) return;
  ctx.save();
  ctx.beginPath();
  ctx.rect(a, y - 6, b - a, 12);
  ctx.clip();
  ctx.fillStyle = colours.back;
  ctx.fillRect(a, y - 6, b - a, 12);
  ctx.strokeStyle = colours.dim;
  ctx.lineWidth = 1.5;
  ctx.beginPath();
  for (let x = a - 12 - (a % HATCH); x < b; x += HATCH) {
    ctx.moveTo(x, y + 6); ctx.lineTo(x + 12, y - 6);
  }
  ctx.stroke();
  ctx.strokeRect(a, y - 6, b - a, 12);
  ctx.restore();
}

function drawEnds(ctx, process, from, to, { y, left, right, labels }, colours) {
  if (from >= left && from <= right) {
    ctx.fillStyle = colours.process;
    ctx.fillRect(from - 1, y - 8, 3, 16);
  }
  if (process.ended !== NONE && to >= left && to <= right) {
    ctx.strokeStyle = process.leaving === NONE ? colours.bad : colours.process;
    ctx.lineWidth = 2.5;
    ctx.beginPath();
    if (process.leaving === NONE) cross(ctx, to, y, 6);
    else { ctx.moveTo(to, y - 8); ctx.lineTo(to, y + 8); }
    ctx.stroke();
  }
  const names = process.member ? [process.label] : [`${process.label} (stranger)`, process.label];
  labels.add(names, Math.max(from, left), y + 21, { colour: colours.text, font: FONTS.bold, until: to + 4 });
}

/** Puts events that are less than a sign apart together; returns the groups of a lane. */
function groupSigns(list, at, left, right) {
  const groups = [];
  for (const entry of list) {
    const x = at(entry.at);
    if (x < left - 5 || x > right + 5) continue;
    const last = groups[groups.length - 1];
    if (last && x - last.x < 9) {
      last.all.push(entry);
      if (rankOf(entry) < rankOf(last.best)) last.best = entry;
    } else groups.push({ x, best: entry, all: [entry] });
  }
  return groups;
}

/** Draws the events of a lane, with as many labels as there is room for; returns the groups. */
function drawSigns(ctx, list, place, at, colours, selected) {
  const groups = groupSigns(list, at, place.left, place.right);
  for (const group of groups) {
    group.y = place.y;
    const r = rankOf(group.best) >= COMMON ? 3.2 : 5;
    if (group.all.includes(selected)) {
      ctx.fillStyle = colours.chosen;
      ctx.strokeStyle = colours.accent;
      ctx.lineWidth = 2;
      ctx.beginPath();
      ctx.arc(group.x, place.y, r + 6, 0, 7);
      ctx.fill();
      ctx.stroke();
    }
    sign(ctx, run.classes[group.best.cls], group.x, place.y, r, colours);
  }
  drawLabels(ctx, groups, place, colours, selected);
  return groups;
}

/** Labels are above the line in rows; the most important ones choose first. */
function drawLabels(ctx, groups, place, colours, selected) {
  const rows = Math.max(1, Math.floor((place.above - LABELS_ABOVE + LABEL_ROW / 2) / LABEL_ROW));
  const count = groups.reduce((sum, group) => sum + group.all.length, 0);
  const isCrowded = count * PIXELS_PER_EVENT > place.right - place.left;
  const rank = (group) => (group.all.includes(selected) ? -1 : rankOf(group.best));
  const written = [];
  for (const group of [...groups].sort((a, b) => rank(a) - rank(b) || a.x - b.x)) {
    if (isCrowded && rank(group) >= COMMON) break;
    const best = group.all.includes(selected) ? selected : group.best;
    if (isCrowded && written.some(({ text, x }) => text === best.label && Math.abs(x - group.x) < REPEAT_DISTANCE)) continue;
    const colour = colours[run.classes[best.cls]];
    const style = { colour, back: colours.back, slides: true, gap: isCrowded ? 24 : 6 };
    let label = null;
    for (let row = 0; row < rows && !label; row++) {
      label = place.labels.add([best.label], group.x - 3, place.y - LABELS_ABOVE - row * LABEL_ROW, style);
    }
    if (!label) continue;
    written.push(label);
    ctx.fillStyle = colour;
    ctx.fillRect(group.x - 0.5, label.y, 1, place.y - label.y);
  }
}

/** Draws how many datagrams each host sent, by outcome, where they are too many for arrows. */
function drawDensity(ctx, list, lanes, at, { left, right, height }, colours) {
  const WIDTH = 4;
  const buckets = new Map();
  let most = 1;
  for (const flight of list) {
    const x = Math.floor((at(flight.at) - left) / WIDTH);
    const key = flight.from * 100_000 + x;
    let bucket = buckets.get(key);
    if (!bucket) buckets.set(key, (bucket = { lane: flight.from, x, total: 0, by: new Array(run.outcomes.length).fill(0) }));
    bucket.by[flight.outcome]++;
    most = Math.max(most, ++bucket.total);
  }
  // The bars are pale, because they are the background of the locks and the labels.
  ctx.globalAlpha = 0.3;
  for (const { lane, x, total, by } of buckets.values()) {
    // The square root shows single datagrams beside hundreds.
    const tall = Math.sqrt(total / most) * height;
    let y = lanes[lane] - 5;
    by.forEach((count, outcome) => {
      if (count === 0) return;
      const part = (tall * count) / total;
      ctx.fillStyle = colours[run.outcomes[outcome]];
      ctx.fillRect(Math.max(left, left + x * WIDTH), y - part, WIDTH - 0.8, part);
      y -= part;
    });
  }
  ctx.globalAlpha = 1;
}
