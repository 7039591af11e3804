// The rows of faults at the top of the timeline.

const FAULT_ROW = 16;
/** Up to this number of rows, faults get room for their labels and do not share a bar. */
const ROOMY_FAULT_ROWS = 8;
const FAMILIES = {
  host: ["rebind", "swap", "crash", "blackout", "zone-outage", "pause", "slow", "leave", "rolling-update", "max-ttl", "stranger", "rotate", "unread", "kill", "rolling", "hasty",
    "crowd", "grow", "zero", "surge", "kill-most"],
  clock: ["drift", "jump", "freeze", "wall", "slew"],
  names: ["dns", "dns-silent", "dns-error", "dns-empty", "dns-stale", "witness", "witness-failover", "delete-record",
    "witness-crash", "witness-cut", "witness-slow", "witness-freeze", "witness-reset", "witness-refuse", "witness-locked", "witness-standby"],
};
const familyOf = (name) => Object.keys(FAMILIES).find((family) => FAMILIES[family].includes(name)) ?? "network";

/** Returns a bar for each fault. With `merges`, simultaneous faults of one kind share a bar. */
function faultBars(merges) {
  const bars = [];
  const latest = new Map();
  for (const fault of faults) {
    const bar = latest.get(fault.name);
    if (merges && bar && fault.at < bar.end) {
      bar.faults.push(fault);
      bar.end = Math.max(bar.end, fault.end);
      bar.texts = [`${bar.name} ×${bar.faults.length}`, bar.name];
    } else {
      const { name, at, end } = fault;
      bars.push({ name, at, end, faults: [fault], texts: [...shortenings(fault.text), name] });
      latest.set(name, bars.at(-1));
    }
  }
  return bars;
}

/** Puts each bar into the first row that is free. `room` returns the time that the label of a bar takes. */
function packBars(bars, room) {
  const rows = [];
  for (const bar of bars) {
    let row = rows.find(({ end }) => end <= bar.at);
    if (!row) rows.push((row = { bars: [] }));
    row.bars.push(bar);
    row.end = Math.max(bar.end, bar.at + room(bar));
  }
  return rows.map((row) => row.bars);
}

/** Returns rows of bars with the longest labels that fit into few rows. The rows are the same at every zoom. */
function layFaults(labels) {
  const perPixel = run.end / (labels.right - labels.left);
  const roomFor = (text) => (labels.measure(text) + 8) * perPixel;
  const layouts = [
    () => packBars(faultBars(false), (bar) => roomFor(bar.texts[0])),
    () => packBars(faultBars(false), (bar) => roomFor(bar.name)),
    () => packBars(faultBars(true), (bar) => roomFor(bar.name)),
  ];
  for (const layout of layouts) {
    const rows = layout();
    if (rows.length <= ROOMY_FAULT_ROWS) return rows;
  }
  return packBars(faultBars(true), () => 0);
}

/** Draws a row of bars below `y`. Adds its rectangles to `boxes`, for the pointer. */
function drawFaultRow(ctx, bars, { y, left, right, labels }, at, colours, boxes, isChosen) {
  const height = FAULT_ROW - 2;
  bars.forEach((bar, index) => {
    if (at(bar.end) < left || at(bar.at) > right) return;
    ctx.fillStyle = colours[familyOf(bar.name)];
    const fill = (period, alpha) => {
      const a = Math.max(left, at(period.at));
      const b = Math.min(right, Math.max(at(period.end), at(period.at) + 2));
      ctx.globalAlpha = alpha;
      if (a < b) ctx.fillRect(a, y, b - a, height);
      ctx.globalAlpha = 1;
      return { a, b };
    };
    const { a } = fill(bar, 0.24);
    ctx.fillRect(at(bar.at), y, 1.5, height);
    for (const fault of bar.faults) {
      const span = fill(fault, isChosen(fault) ? 0.35 : 0);
      if (span.a < span.b) boxes.push({ entry: fault, ...span, top: y, height });
    }
    // The label of a short fault continues behind its bar, or stands before it at the end of the timeline.
    const next = bars[index + 1];
    const style = { colour: colours.text, until: next ? at(next.at) : right };
    let label = labels.add(bar.texts, a + 1, y + height / 2, style);
    const start = a - labels.measure(bar.name);
    if (!label && !next && (index === 0 || start > at(bars[index - 1].end))) {
      label = labels.add([bar.name], start, y + height / 2, { ...style, gap: 12 });
    }
    // Later boxes win, so the pointer finds a label only outside of the bars.
    if (label) boxes.unshift({ entry: bar.faults[0], a: label.x, b: label.x + label.width, top: y, height });
  });
}
