// The top of the page: the verdict, and the faults of the run.

const MAX_VERDICTS = 3;
/** Up to this number, faults are listed one by one. More faults are counted by kind. */
const MAX_LISTED_FAULTS = 4;

/** Fills the header. `goTo` is called with a violation or a fault that the reader chooses. */
function showHeader(goTo) {
  document.title = run.title || "quorate simulation";
  $("title").textContent = document.title;
  const fact = (name, value) => make("span", "", `${name} `, make("b", "", String(value)));
  $("facts").append(fact("seed", run.seed), fact("trace hash", run.traceHash));
  showVerdict(goTo);
  if (faults.length > 0) $("faults").append(`${counted(faults.length + run.leftOut.faults, "fault")}:`, ...faultButtons(faults, goTo));
  else $("faults").append("No faults.");
}

function showVerdict(goTo) {
  const verdict = $("verdict");
  if (violations.length === 0) {
    const grants = locks.filter((lock) => lock.isLocal).length;
    const atLeast = run.leftOut.locks > 0 ? "at least " : "";
    const size = `${counted(run.processes.length, "process", "processes")} and ${atLeast}${counted(grants, "lock grant")}`;
    verdict.append(make("p", "", "", make("b", "", "✔ No violation"), ` in ${timeText(run.end, 1e8)}, with ${size}.`));
    return;
  }
  verdict.className = "failed";
  for (const violation of violations.slice(0, MAX_VERDICTS)) {
    const button = make("button", "", `✖ Violation at ${timeText(violation.at)}`);
    button.title = "Zoom to the violation (V)";
    button.onclick = () => goTo(violation);
    verdict.append(make("p", "", "", button, ` ${violation.what} `, make("small", "", `(found by ${violation.by})`)));
  }
  const more = violations.length - MAX_VERDICTS;
  if (more > 0) verdict.append(make("p", "", `And ${more} more. V goes to the next violation.`));
  if (faults.length > MAX_LISTED_FAULTS) showFaultsNear(violations[0], goTo);
}

/** Names the faults that were active at a violation, or else those that ended last before it. */
function showFaultsNear(violation, goTo) {
  const active = faults.filter((fault) => covers(fault, violation.at));
  const lastEnd = faults.reduce((last, { end }) => (end <= violation.at ? Math.max(last, end) : last), NONE);
  const title = active.length > 0 ? "Faults at that time:" : "Last faults before it:";
  const near = active.length > 0 ? active : faults.filter((fault) => fault.end === lastEnd);
  if (near.length > 0) $("verdict").append(make("p", "faults", title, ...faultButtons(near, goTo)));
}

/** Returns a button for each of a few faults, or for each kind of many. Repeated clicks go through a kind. */
function faultButtons(list, goTo) {
  const button = (text, note, group) => {
    const element = make("button", familyOf(group[0].name), `${text} `, make("small", "", note));
    let clicks = 0;
    element.onclick = () => goTo(group[clicks++ % group.length]);
    return element;
  };
  if (list.length <= MAX_LISTED_FAULTS) return list.map((fault) => button(fault.text, periodText(fault), [fault]));
  const kinds = [...groupBy(list, (fault) => fault.name)].sort((a, b) => b[1].length - a[1].length);
  return kinds.map(([name, group]) => button(name, group.length > 1 ? `×${group.length}` : "", group));
}

function periodText({ at, end, open }) {
  const from = timeText(at, 1e8);
  if (open) return `from ${from}`;
  return end > at ? `${from} to ${timeText(end, 1e8)}` : `at ${from}`;
}
