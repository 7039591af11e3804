// The timeline: its layout, the arrows, the marks, and the entry under the pointer.

const GUTTER = 64;
const AXIS = 24;
/** More arrows than these in sight are shown as bars, apart from the uncommon ones if those are few. */
const MAX_ARROWS = 1_200;
const MAX_UNCOMMON = 500;
const MAX_LABELLED = 60;
/** Where on its way something ends that never arrives: not on half of it, where other lanes are. */
const LOST_AT = 0.38;
/** Where on an arrow its label may be. */
const LABEL_AT = [0.3, 0.7, 0.5, 0.2, 0.8];
/** Pixels of a host's lane below its line, for the band of its view and the label of its process. */
const BELOW_LINE = 29;
const [MIN_LANE, MAX_LANE] = [62, 130];

class Picture {
  constructor(canvas) {
    this.canvas = canvas;
    this.ctx = canvas.getContext("2d");
    this.hits = { arrows: [], groups: [], boxes: [] };
    this.lockLanes = [];
  }

  /** Works out where everything goes in `width` by at least `height` pixels. */
  lay(width, height) {
    if (width !== this.width) this.faultRows = layFaults(new Labels(this.ctx, GUTTER, width));
    const locksTop = AXIS + this.faultRows.length * FAULT_ROW + (faults.length > 0 ? 4 : 0);
    const top = locksTop + this.lockLanes.length * LOCK_LANE;
    const laneHeight = Math.max(MIN_LANE, Math.min(MAX_LANE, (height - top - 8) / Math.max(1, laneCount)));
    this.width = width;
    this.height = Math.max(height, top + laneHeight * laneCount + 8);
    Object.assign(this, { locksTop, top, laneHeight });
    this.left = GUTTER;
    this.right = width;
    this.above = Math.min(laneHeight - BELOW_LINE, laneHeight * 0.62);
    this.lanes = Array.from({ length: laneCount }, (_, lane) => top + laneHeight * lane + this.above);
    const scale = devicePixelRatio || 1;
    const [w, h] = [Math.round(width * scale), Math.round(this.height * scale)];
    if (this.canvas.width !== w || this.canvas.height !== h) {
      this.canvas.width = w;
      this.canvas.height = h;
      this.canvas.style.height = `${this.height}px`;
    }
    this.ctx.setTransform(scale, 0, 0, scale, 0, 0);
  }

  timeAt(x, state) {
    return state.from + ((x - this.left) / (this.right - this.left)) * (state.to - state.from);
  }

  draw(state, colours) {
    const { ctx } = this;
    const scale = (this.right - this.left) / (state.to - state.from);
    const at = (t) => this.left + (t - state.from) * scale;
    this.hits = { arrows: [], groups: [], boxes: [] };
    this.labels = new Labels(ctx, this.left, this.right);
    ctx.fillStyle = colours.back;
    ctx.fillRect(0, 0, this.width, this.height);
    ctx.save();
    ctx.beginPath();
    ctx.rect(this.left, 0, this.right - this.left, this.height);
    ctx.clip();
    this.labelViolations(at, colours);
    this.drawOutside(at, colours);
    this.drawAxis(state, at, colours);
    this.drawFaults(state, at, colours);
    this.lockLanes.forEach((lane, row) => {
      drawLockLane(ctx, lane, this.placeAt(this.locksTop + row * LOCK_LANE), at, colours, this.hits.boxes);
    });
    const arrowsInSight = this.drawArrows(state, at, colours);
    const lists = this.lanes.map(() => []);
    for (const entry of state.shown) {
      if (entry.type === "event" && entry.lane !== NONE && lists[entry.lane]) lists[entry.lane].push(entry);
    }
    this.lanes.forEach((y, lane) => {
      const place = this.placeAt(y);
      drawLocks(ctx, lane, place, at, colours);
      drawLives(ctx, lane, place, at, colours);
      this.hits.groups.push(...drawSigns(ctx, lists[lane], place, at, colours, state.selected));
    });
    if (arrowsInSight <= MAX_LABELLED) this.labelArrows(this.hits.arrows, colours);
    this.labelGaps(at, colours);
    this.drawMarks(state, at, colours);
    this.labels.paint();
    ctx.restore();
    this.drawGutter(state, colours);
  }

  /** Returns what is needed to draw a row or a lane at the height `y`. */
  placeAt(y) {
    const { left, right, above, labels } = this;
    return { y, left, right, above, labels };
  }

  /** Shades the times outside of the run, and those whose datagrams were left out. */
  drawOutside(at, colours) {
    const { ctx } = this;
    ctx.fillStyle = colours.sheet;
    if (at(0) > this.left) ctx.fillRect(this.left, AXIS, at(0) - this.left, this.height);
    if (at(run.end) < this.right) ctx.fillRect(at(run.end), AXIS, this.right - at(run.end), this.height);
    for (const [from, to] of run.gaps) {
      const [a, b] = [Math.max(this.left, at(from)), Math.min(this.right, at(to))];
      if (a < b) ctx.fillRect(a, this.top, b - a, this.height);
    }
  }

  labelGaps(at, colours) {
    for (const [from, to] of run.gaps) {
      const style = { colour: colours.dim, until: at(to), gap: 6 };
      this.labels.add(["datagrams omitted"], Math.max(this.left, at(from)) + 4, this.top + 9, style);
    }
  }

  /** Names violations on the axis. Their texts are in the header. */
  labelViolations(at, colours) {
    for (const violation of violations) {
      const x = at(violation.at);
      if (x < this.left || x > this.right) continue;
      const style = { colour: colours.back, back: colours.bad, font: FONTS.large, slides: true, until: Math.max(x, this.left + 90) };
      this.labels.add(["✖ violation"], x, AXIS / 2 + 3, style);
    }
  }

  drawAxis(state, at, colours) {
    const { ctx } = this;
    const wish = ((state.to - state.from) * 70) / (this.right - this.left);
    const power = 10 ** Math.floor(Math.log10(wish));
    const step = Math.max(1, [1, 2, 5, 10].map((n) => n * power).find((n) => n >= wish));
    ctx.lineWidth = 1;
    for (let t = Math.ceil(state.from / step) * step; t <= state.to; t += step) {
      const x = Math.round(at(t)) + 0.5;
      ctx.strokeStyle = colours.grid;
      ctx.beginPath();
      ctx.moveTo(x, AXIS - 5);
      ctx.lineTo(x, this.height);
      ctx.stroke();
      this.labels.add([timeText(t, step)], x + 1, AXIS / 2 + 3, { colour: colours.dim, gap: 4 });
    }
    ctx.strokeStyle = colours.line;
    ctx.strokeRect(this.left - 1, AXIS - 0.5, this.right, 0);
    this.lanes.forEach((_, lane) => ctx.strokeRect(this.left - 1, this.top + lane * this.laneHeight + 0.5, this.right, 0));
  }

  drawFaults(state, at, colours) {
    const { ctx } = this;
    const isChosen = (fault) => state.selected === fault || state.hovered === fault;
    this.faultRows.forEach((bars, row) => {
      drawFaultRow(ctx, bars, this.placeAt(AXIS + 3 + row * FAULT_ROW), at, colours, this.hits.boxes, isChosen);
    });
    for (const fault of faults) {
      // A fault of few hosts is tinted where it works; one of all would only make everything grey.
      if (!isChosen(fault) && fault.hosts.size >= run.hosts) continue;
      const [a, b] = [Math.max(this.left, at(fault.at)), Math.min(this.right, Math.max(at(fault.end), at(fault.at) + 2))];
      if (b <= a) continue;
      ctx.fillStyle = colours[familyOf(fault.name)];
      ctx.globalAlpha = isChosen(fault) ? 0.2 : 0.06;
      for (const lane of fault.hosts) ctx.fillRect(a, this.top + lane * this.laneHeight, b - a, this.laneHeight);
    }
    ctx.globalAlpha = 1;
  }

  /** Returns the line of an arrow: to its end, or a part of the way for one that never arrives. */
  lineOf(flight, at) {
    const [x1, y1, y3] = [at(flight.at), this.lanes[flight.from], this.lanes[flight.to]];
    const outcome = run.outcomes[flight.outcome];
    if (flight.end !== NONE) {
      // An arrow to its own lane would have no length.
      return { flight, x1, y1, x2: at(flight.end), y2: y3 === y1 ? y1 - 16 : y3, ends: outcome === "undelivered" ? "cross" : "head" };
    }
    if (outcome === "under way") return { flight, x1, y1, x2: at(Math.max(run.end, flight.at)), y2: y1 + (y3 - y1) * 0.8, ends: "none" };
    return { flight, x1, y1, x2: at(flight.at + usualTravel * LOST_AT), y2: y1 === y3 ? y1 - 12 : y1 + (y3 - y1) * LOST_AT, ends: "cross" };
  }

  /** Returns the number of datagrams in sight. */
  drawArrows(state, at, colours) {
    const { ctx } = this;
    const inSight = state.shown.filter(
      (f) => f.type === "flight" && f.at <= state.to && Math.max(f.end, f.at + usualTravel, run.outcomes[f.outcome] === "under way" ? run.end : 0) >= state.from,
    );
    let list = inSight;
    if (inSight.length > MAX_ARROWS) {
      const bars = { left: this.left, right: this.right, height: this.laneHeight * 0.46 };
      drawDensity(ctx, inSight, this.lanes, at, bars, colours);
      list = inSight.filter((f) => run.outcomes[f.outcome] !== "delivered");
      if (list.length > MAX_UNCOMMON) list = [];
    }
    const lines = list.map((flight) => this.lineOf(flight, at));
    this.hits.arrows = lines;
    const clear = inSight.length < 250;
    ctx.globalAlpha = clear ? 0.95 : 0.45;
    ctx.lineWidth = clear ? 1.5 : 1;
    const byOutcome = groupBy(lines, (l) => l.flight.outcome);
    for (const outcome of [...byOutcome.keys()].sort((a, b) => a - b)) {
      this.strokeArrows(byOutcome.get(outcome), colours[run.outcomes[outcome]], run.outcomes[outcome] === "under way");
    }
    ctx.globalAlpha = 1;
    const { selected } = state;
    if (selected?.type === "flight") {
      // Copies and replays of it are shown with it, wherever they are.
      const kin = flights.filter((f) => f.number === selected.number && f !== selected).map((f) => this.lineOf(f, at));
      ctx.lineWidth = 2;
      this.strokeArrows(kin, colours.accent, true);
      ctx.lineWidth = 4;
      this.strokeArrows([this.lineOf(selected, at)], colours.accent, false);
    }
    return inSight.length;
  }

  strokeArrows(lines, colour, dashed) {
    const { ctx } = this;
    ctx.strokeStyle = ctx.fillStyle = colour;
    ctx.setLineDash(dashed ? [5, 4] : []);
    ctx.beginPath();
    for (const { x1, y1, x2, y2 } of lines) {
      ctx.moveTo(x1, y1);
      ctx.lineTo(x2, y2);
    }
    ctx.stroke();
    ctx.setLineDash([]);
    ctx.beginPath();
    for (const { x1, y1, x2, y2, ends } of lines) {
      if (ends === "cross") cross(ctx, x2, y2, 3.5);
    }
    ctx.stroke();
    ctx.beginPath();
    for (const { x1, y1, x2, y2, ends } of lines) {
      if (ends !== "head" || x2 < this.left - 10 || x2 > this.right + 10) continue;
      const angle = Math.atan2(y2 - y1, x2 - x1);
      const [c, s] = [Math.cos(angle), Math.sin(angle)];
      // The tip is a little before the line of the lane, so that it is not hidden behind signs.
      const [tx, ty] = [x2 - 4 * c, y2 - 4 * s];
      ctx.moveTo(tx, ty);
      ctx.lineTo(tx - 8 * c + 3.2 * s, ty - 8 * s - 3.2 * c);
      ctx.lineTo(tx - 8 * c - 3.2 * s, ty - 8 * s + 3.2 * c);
      ctx.closePath();
    }
    ctx.fill();
  }

  labelArrows(lines, colours) {
    const isBetweenLanes = (y) => y > this.top + 6 && this.lanes.every((lane) => y < lane - LABELS_ABOVE || y > lane + 20);
    for (const { flight, x1, y1, x2, y2 } of lines) {
      const style = { colour: colours[run.outcomes[flight.outcome]], back: colours.back, gap: 4 };
      for (const share of LABEL_AT) {
        const [x, y] = [x1 + (x2 - x1) * share + 3, y1 + (y2 - y1) * share];
        if (isBetweenLanes(y) && this.labels.add([flightText(flight)], x, y, style)) break;
      }
    }
  }

  /** The cursor, violations and what concerns all lanes. */
  drawMarks(state, at, colours) {
    const { ctx } = this;
    const bar = (t, colour, width, dash) => {
      ctx.strokeStyle = colour;
      ctx.lineWidth = width;
      ctx.setLineDash(dash);
      ctx.beginPath();
      ctx.moveTo(at(t), 0);
      ctx.lineTo(at(t), this.height);
      ctx.stroke();
      ctx.setLineDash([]);
    };
    for (const violation of violations) bar(violation.at, colours.bad, 3, []);
    bar(state.cursor, colours.accent, 1.5, [4, 3]);
    ctx.fillStyle = colours.accent;
    ctx.beginPath();
    ctx.moveTo(at(state.cursor) - 6, 0);
    ctx.lineTo(at(state.cursor) + 6, 0);
    ctx.lineTo(at(state.cursor), 9);
    ctx.fill();
  }

  drawGutter(state, colours) {
    const { ctx } = this;
    ctx.fillStyle = colours.back;
    ctx.fillRect(0, 0, this.left - 1, this.height);
    const labels = new Labels(ctx, 0, this.left);
    const heading = { colour: colours.text, font: FONTS.large };
    labels.add(["true time"], 4, AXIS / 2 + 3, { colour: colours.dim });
    if (faults.length > 0) labels.add(["faults"], 4, AXIS + 10, heading);
    if (this.lockLanes.length > 0) labels.add(["locks"], 4, this.locksTop + 9, heading);
    this.lanes.forEach((y, lane) => {
      const colour = state.lane === NONE || state.lane === lane ? colours.text : colours.dim;
      labels.add([laneName(lane), `${lane}`], 4, y, { ...heading, colour });
      ctx.fillStyle = hostColour(lane);
      if (lane !== OUTSIDE && lockLanes.length > 0) ctx.fillRect(6, y + 10, 44, 6);
    });
    labels.paint();
    ctx.strokeStyle = colours.line;
    ctx.lineWidth = 1;
    ctx.strokeRect(this.left - 0.5, 0, 0, this.height);
  }

  /** Returns what is at a place: an event before a fault or a lock before an arrow. */
  find(x, y) {
    if (x < this.left) return null;
    const sign = this.hits.groups.find((group) => Math.abs(group.x - x) < 8 && Math.abs(group.y - y) < 10);
    if (sign) return sign.best;
    const box = this.hits.boxes.findLast((hit) => x >= hit.a - 1 && x <= hit.b + 1 && y >= hit.top && y <= hit.top + hit.height);
    if (box) return box.entry;
    let [best, nearest] = [null, 6];
    for (const arrow of this.hits.arrows) {
      const far = distance(x, y, arrow);
      if (far < nearest) [best, nearest] = [arrow.flight, far];
    }
    return best;
  }
}

function groupBy(list, key) {
  const groups = new Map();
  for (const item of list) {
    if (!groups.has(key(item))) groups.set(key(item), []);
    groups.get(key(item)).push(item);
  }
  return groups;
}

/** Returns how far a point is from an arrow. */
function distance(x, y, { x1, y1, x2, y2 }) {
  const [dx, dy] = [x2 - x1, y2 - y1];
  const length = dx * dx + dy * dy;
  const along = length === 0 ? 0 : Math.max(0, Math.min(1, ((x - x1) * dx + (y - y1) * dy) / length));
  return Math.hypot(x - x1 - along * dx, y - y1 - along * dy);
}
