// The run as data: what happened in order, and the view of each process at any time.

/** A missing time, host or process. */
const NONE = -1;
const run = JSON.parse(document.getElementById("data").textContent, (_, value) => value ?? NONE);
/** The lane of whoever is on no host of the run, drawn below the others. */
const OUTSIDE = run.hosts;

const processes = new Map(run.processes.map((process) => [process.node, process]));
for (const process of run.processes) {
  process.changes = process.view.map(([at, , about, what]) => ({ at, about, what }));
  process.pauses = [];
}
for (const [at, node, about, what] of run.changes) processes.get(node)?.changes.push({ at, about, what });
for (const [node, from, to] of run.pauses) {
  processes.get(node)?.pauses.push({ from, to: to === NONE ? run.end : to });
}
const lockPeriod = (type, at, end, node, key) => ({
  type, at, key,
  end: end === NONE ? run.end : end,
  open: end === NONE,
  lane: processes.get(node)?.host ?? OUTSIDE,
  who: processes.get(node)?.label ?? "?",
});
/** The holders of locks, by their local leases and by the tables of their leaders. */
const locks = run.locks.map(([at, end, node, isLocal, key, token]) => ({
  ...lockPeriod("hold", at, end, node, key),
  name: "Holder",
  token,
  isLocal,
  pauses: processes.get(node)?.pauses ?? [],
  text: `${key} #${token}`,
}));
const waits = run.waits.map((wait) => lockPeriod("wait", ...wait));
/** Returns whether a fault, a hold or a wait lasts at a time. An open period includes the end of the run. */
const covers = (period, t) => period.at <= t && (t < period.end || period.open);
/** Returns the processes that wait for a lock at a time, in the order of their requests. */
const waitersAt = (key, t) => waits.filter((w) => w.key === key && covers(w, t)).map((w) => w.who).join(", ");
const labelOf = (node) => processes.get(node)?.label ?? "?";
const endOf = (process) => (process.ended === NONE ? run.end : process.ended);
const isThere = (process, t) => process.started <= t && (process.ended === NONE || t < process.ended);

const faults = run.faults.map(([from, to, text, hosts], number) => ({
  type: "fault",
  number,
  at: from,
  end: to === NONE ? run.end : to,
  open: to === NONE,
  name: text.split(" ")[0],
  // As in a schedule, a missing `from` or `to` means all hosts.
  text: text.replace(/ (from|to)=\*/g, ""),
  hosts: new Set(hosts),
}));

const flights = run.flights.map((f) => {
  const [at, end, from, to, kind, outcome, number, len, sender, receiver, provenance, fate, source, target, note] = f;
  return {
    type: "flight", at, end, kind, outcome, number, len, sender, receiver, provenance, fate, source, target, note,
    from: from === NONE ? OUTSIDE : from,
    to: to === NONE ? OUTSIDE : to,
  };
});

const events = run.events.map(([at, node, cls, label, detail]) => ({
  type: "event",
  at,
  end: at,
  node,
  lane: node === NONE ? NONE : processes.get(node)?.host ?? OUTSIDE,
  cls,
  label,
  detail,
}));

/** Adds the labels of the timeline to a checker's text, which numbers the processes: "process 7 (2b)". */
const withLabels = (text) =>
  text.replace(/\bprocess (\d+)(?= on host)/g, (words, node) => (processes.has(+node) ? `${words} (${labelOf(+node)})` : words));
const violations = run.violations.map(([at, by, what]) => ({ type: "violation", at, end: at, by, what: withLabels(what) }));

const usesOutside = flights.some((f) => f.from === OUTSIDE || f.to === OUTSIDE);
const laneCount = run.hosts + (usesOutside ? 1 : 0);
const laneName = (lane) => (lane === OUTSIDE ? "outside" : `host ${lane}`);

/** How long a datagram usually travels, to draw those that never arrive with the same slope. */
const usualTravel = (() => {
  const times = flights.filter((f) => f.end !== NONE).map((f) => f.end - f.at);
  times.sort((a, b) => a - b);
  return times[times.length >> 1] ?? 200_000;
})();

/** Everything that can be stepped to, in order; at the same time as it was recorded, violations last. */
const entries = [...events, ...flights, ...violations];
entries.sort((a, b) => a.at - b.at);

const touches = (entry, lane) => {
  if (entry.type === "flight") return entry.from === lane || entry.to === lane;
  return entry.type === "event" ? entry.lane === lane || entry.lane === NONE : true;
};

/** Returns whom a process listed, and its quorum (0 not needed, 1 there, 2 lost). */
function viewAt(process, t) {
  const listed = new Map();
  let quorum = 0;
  for (const { at, about, what } of process.changes) {
    if (at > t) break;
    if (about === process.node) quorum = what;
    else if (what === 0) listed.delete(about);
    else listed.set(about, what);
  }
  return { listed, quorum };
}

/** How right a view can be, the worst first. */
const VIEWS = ["alone", "misses", "ghost", "suspects", "right"];
const VIEW_TEXTS = {
  right: "lists exactly the live members",
  suspects: "lists the right members, but suspects some",
  ghost: "lists a process that is gone or is not a member",
  misses: "is missing a running member",
  alone: "lists nobody",
};

/** Judges one entry of a view against the truth; `what` is 0 if `other` is not listed. */
function judge(process, other, what, t) {
  if (other === process) return "self";
  const there = isThere(other, t) && other.member && process.member;
  // A process that is leaving may be listed, and need not be.
  const stays = other.leaving === NONE || t < other.leaving;
  if (what === 0) return there && stays ? "misses" : "absent";
  if (!there) return "ghost";
  return what === 2 ? "suspect" : "right";
}

function judgeAll(process, listed, t) {
  if (listed.size === 0) {
    return run.processes.some((other) => judge(process, other, 0, t) === "misses") ? "alone" : "right";
  }
  const found = new Set(run.processes.map((other) => judge(process, other, listed.get(other.node) ?? 0, t)));
  for (const worst of ["misses", "ghost", "suspect"]) {
    if (found.has(worst)) return worst === "suspect" ? "suspects" : worst;
  }
  return "right";
}

/** Returns the stretches in which the correctness of a process's view and its quorum did not change. */
function stretches(process) {
  const times = new Set([process.started, ...process.changes.map((change) => change.at)]);
  for (const other of run.processes) for (const t of [other.started, other.leaving, other.ended]) times.add(t);
  const sorted = [...times].filter((t) => t >= process.started && t <= endOf(process)).sort((a, b) => a - b);
  const found = [];
  const listed = new Map();
  let quorum = 0;
  let next = 0;
  for (const t of sorted) {
    for (; next < process.changes.length && process.changes[next].at <= t; next++) {
      const { about, what } = process.changes[next];
      if (about === process.node) quorum = what;
      else if (what === 0) listed.delete(about);
      else listed.set(about, what);
    }
    const view = judgeAll(process, listed, t);
    const last = found[found.length - 1];
    if (last && last.view === view && last.quorum === quorum) continue;
    if (last) last.to = t;
    found.push({ from: t, to: endOf(process), view, quorum });
  }
  return found;
}
for (const process of run.processes) process.stretches = stretches(process);

/** Writes a time, with as many digits as a step of `step` nanoseconds needs. */
function timeText(t, step = 1_000_000) {
  const digits = Math.min(9, Math.max(0, Math.ceil(9 - Math.log10(Math.max(1, step)) - 1e-9)));
  return `${(t / 1e9).toFixed(digits)} s`;
}

const counted = (count, noun, plural = `${noun}s`) => `${count} ${count === 1 ? noun : plural}`;

function spanText(ns) {
  if (ns < 1e6) return `${+(ns / 1e3).toFixed(1)} µs`;
  return ns < 1e9 ? `${+(ns / 1e6).toFixed(2)} ms` : `${+(ns / 1e9).toFixed(3)} s`;
}

/** What a flight is called: its kind and length. */
const flightText = (f) => `${run.kinds[f.kind]} ${f.len} B`;
const endText = (node, lane) => (node === NONE ? laneName(lane) : labelOf(node));

/** Returns whom an entry is about. */
function who(entry) {
  if (entry.type === "event" && entry.node !== NONE) return labelOf(entry.node);
  if (entry.type !== "flight") return entry.who ?? "all";
  const from = entry.from === OUTSIDE ? "outside" : endText(entry.sender, entry.from);
  return `${from} → ${endText(entry.receiver, entry.to)}`;
}

/** Returns one line about an entry. */
function line(entry) {
  switch (entry.type) {
    case "flight": {
      const outcome = run.outcomes[entry.outcome];
      return outcome === "delivered" ? flightText(entry) : `${flightText(entry)}, ${outcome}`;
    }
    case "event":
      return entry.detail === "" ? entry.label : `${entry.label}: ${entry.detail}`;
    case "violation":
      return `VIOLATION, found by ${entry.by}: ${entry.what}`;
    case "queue":
      return `waiting for ${entry.key}: ${waitersAt(entry.key, entry.at)}`;
    case "stall":
      return `no grant of ${entry.key} for ${spanText(entry.end - entry.at)}`;
    default:
      return entry.text;
  }
}

/** Returns everything there is to say about an entry. */
function particulars(entry) {
  const at = timeText(entry.at, 1_000);
  if (entry.type === "event") {
    return [["at", at], ["process", entry.node === NONE ? "all" : labelOf(entry.node)], ["particulars", entry.detail || "none"]];
  }
  if (entry.type === "violation") return [["at", at], ["found by", entry.by], ["what", entry.what]];
  if (entry.key !== undefined) {
    const holder = entry.type === "hold" ? [["holder", entry.who], ["token", entry.token]] : [];
    const waiters = waitersAt(entry.key, entry.at) || "none";
    return [["lock", entry.key], ...holder, ["from", at], ["lasting", spanText(entry.end - entry.at)], ["waiters", waiters]];
  }
  if (entry.type === "fault") {
    return [
      ["from", at],
      ["to", entry.open ? "ongoing" : timeText(entry.end, 1_000)],
      ["lasting", spanText(entry.end - entry.at)],
      ["particulars", entry.text],
    ];
  }
  const rows = [
    ["number", `${entry.number} (copies have the same)`],
    ["from", `${entry.sender === NONE ? "outside this run" : labelOf(entry.sender)}, address ${entry.source}`],
    ["to", `${endText(entry.receiver, entry.to)}, address ${entry.target}`],
    ["sent", at],
    ["outcome", run.outcomes[entry.outcome]],
    ["origin", run.provenances[entry.provenance]],
    ["fate", run.fates[entry.fate]],
  ];
  if (entry.end !== NONE) rows.push(["arrived", `${timeText(entry.end, 1_000)}, after ${spanText(entry.end - entry.at)}`]);
  if (entry.note) rows.push(["process", entry.note]);
  return rows;
}

/** What the filter looks in. */
const haystack = (entry) => {
  if (entry.text_ === undefined) {
    const more = entry.type === "flight" ? `${run.outcomes[entry.outcome]} ${entry.source} ${entry.target} ${entry.note}` : "";
    entry.text_ = `${who(entry)} ${line(entry)} ${more}`.toLowerCase();
  }
  return entry.text_;
};
