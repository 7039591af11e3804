// A lane for each lock: its holders, its waiters, and the times without a grant.

const LOCK_LANE = 50;
/** Numbers of lanes in the first view, and after a click on the button. The filter finds the other locks. */
const FEW_LOCK_LANES = 5;
const MAX_LOCK_LANES = 100;
const hostColour = (host) => `hsl(${(205 + host * 137.5) % 360} 62% 68%)`;

/** Gives holds that overlap a row each. */
function stackHolds(holds) {
  let [ends, stack] = [[], { rows: 1 }];
  for (const hold of holds) {
    if (ends.every((end) => end <= hold.at)) [ends, stack] = [[], { rows: 1 }];
    const free = ends.findIndex((end) => end <= hold.at);
    Object.assign(hold, { row: free < 0 ? ends.length : free, stack });
    ends[hold.row] = hold.end;
    stack.rows = ends.length;
  }
}

/** Returns the length of the queue over time, and the periods with waiters but without a holder. */
function queueOf(key, holds, requests) {
  const changes = [
    ...holds.flatMap((hold) => [[hold.at, 1, 0], [hold.end, -1, 0]]),
    ...requests.flatMap((wait) => [[wait.at, 0, 1], [wait.end, 0, -1]]),
  ].sort((a, b) => a[0] - b[0]);
  // Before the first hold that was kept, the lock may have had a holder.
  const knownFrom = run.leftOut.locks > 0 ? holds[0]?.at ?? run.end : 0;
  const [queue, stalls] = [[], []];
  let [holders, waiters, stall] = [0, 0, null];
  changes.forEach(([at, held, waiting], index) => {
    holders += held;
    waiters += waiting;
    if (held !== 0) stall = null;
    const end = changes[index + 1]?.[0] ?? at;
    if (end === at || waiters === 0) return;
    queue.push({ type: "queue", name: "Waiters", key, at, end, waiters });
    if (holders > 0 || at < knownFrom) return;
    if (stall?.end === at) stall.end = end;
    else stalls.push((stall = { type: "stall", name: "No grant", key, at, end }));
  });
  return { queue, stalls };
}

/** Puts one space around each word, so that a search in the result finds only whole words. */
const asWords = (text) => ` ${text} `.replace(/[\s"'`,.:;()]+/g, " ");

/** All locks. Those that a violation names come first, and then those that were held or awaited longest. */
const lockLanes = [...groupBy([...locks.filter((lock) => lock.isLocal), ...waits], (period) => period.key)]
  .map(([key, periods]) => {
    const [holds, requests] = ["hold", "wait"].map((type) => periods.filter((period) => period.type === type));
    stackHolds(holds);
    const { queue, stalls } = queueOf(key, holds, requests);
    const most = queue.reduce((most, step) => Math.max(most, step.waiters), 1);
    const longest = stalls.reduce((longest, stall) => Math.max(longest, stall.end - stall.at), 0);
    const busyTime = [...holds, ...stalls].reduce((sum, period) => sum + period.end - period.at, 0);
    const isNamed = violations.some(({ what }) => asWords(what).includes(asWords(key)));
    const firstUse = periods.reduce((first, period) => Math.min(first, period.at), run.end);
    return { key, holds, queue, stalls, most, longest, busyTime, isNamed, firstUse };
  })
  .sort((a, b) => b.isNamed - a.isNamed || b.busyTime - a.busyTime);

/** Returns up to `count` lanes. If some keys contain all of the words, or else one of them, only these are chosen. */
function chooseLockLanes(words, count) {
  const matching = (test) => lockLanes.filter(({ key }) => words[test]((word) => key.toLowerCase().includes(word)));
  const lanes = [matching("every"), matching("some")].find((found) => found.length > 0) ?? lockLanes;
  return lanes.slice(0, count).sort((a, b) => b.isNamed - a.isNamed || a.key.localeCompare(b.key, "en", { numeric: true }));
}

/** Writes the key of a lane, which is shortened in the middle if necessary, and its numbers. */
function labelLockLane(lane, { y, left, right, labels }, colours) {
  const keys = [lane.key, ...[24, 12, 6].map((kept) => `${lane.key.slice(0, kept)}…${lane.key.slice(-kept)}`)];
  const { back } = colours;
  const key = labels.add(keys, left + 2, y + 8, { colour: colours.text, back, font: FONTS.bold, until: (left + 2 * right) / 3 });
  if (!key) return;
  // The lane of a lock that is used only at the end looks empty.
  const since = lane.firstUse > run.end * 0.95 ? ` since ${timeText(lane.firstUse, 1e8)}` : "";
  const grants = counted(lane.holds.length, "grant") + since;
  const stall = lane.longest > 0 ? [`${grants}, longest wait without a holder ${spanText(lane.longest)}`] : [];
  labels.add([...stall, grants], key.x + key.width + 4, y + 8, { colour: colours.dim, back, font: FONTS.small });
}

/** Draws the lane of a lock below `y`. Adds its rectangles to `boxes`, for the pointer. */
function drawLockLane(ctx, lane, place, at, colours, boxes) {
  const { y, left, right, labels } = place;
  labelLockLane(lane, place, colours);
  const box = (entry, top, height, colour, minWidth) => {
    const [a, b] = [Math.max(left, at(entry.at)), Math.min(right, at(entry.end))];
    if (b < a) return null;
    ctx.fillStyle = colour;
    ctx.fillRect(a, top, Math.max(minWidth, b - a), height);
    boxes.push({ entry, a, b, top, height });
    return boxes.at(-1);
  };
  /** Writes the first text that fits. */
  const label = (drawn, colour, texts) => {
    if (!drawn || drawn.height < 9 || drawn.b - drawn.a < 14) return;
    labels.add(texts(), drawn.a, drawn.top + drawn.height / 2, { colour, font: FONTS.small, until: drawn.b });
  };
  ctx.fillStyle = colours.line;
  ctx.fillRect(left, y, right - left, 1);
  for (const step of lane.queue) {
    const drawn = box(step, y + 39, (10 * step.waiters) / lane.most, colours["view-alone"], 0);
    label(drawn && { ...drawn, height: 11 }, colours.text, () => [`${step.waiters} waiting`]);
  }
  for (const stall of lane.stalls) {
    const length = stall.end - stall.at;
    box(stall, y + 36, 2, colours.bad, 0);
    const drawn = box(stall, y + 16, 20, colours.badback, 0);
    const rounded = length < 1e8 ? [] : [`${(length / 1e9).toFixed(1)}s`];
    label(drawn, colours.bad, () => [`no grant for ${spanText(length)}`, spanText(length), ...rounded]);
  }
  for (const hold of lane.holds) {
    const height = 22 / hold.stack.rows;
    const drawn = box(hold, y + 16 + hold.row * height, height * 0.95, hostColour(hold.lane), 0.6);
    if (!drawn) continue;
    // A paused process notices the end of its lease only when it continues.
    ctx.fillStyle = colours.back;
    ctx.globalAlpha = 0.65;
    for (const pause of hold.pauses) {
      const [a, b] = [Math.max(drawn.a, at(pause.from)), Math.min(drawn.b, at(pause.to))];
      if (a < b) ctx.fillRect(a, drawn.top, b - a, drawn.height);
    }
    ctx.globalAlpha = 1;
    label(drawn, "#11151b", () => [`${hold.who} #${hold.token}`, `${hold.who} …${hold.token.slice(-4)}`, hold.who]);
  }
}
