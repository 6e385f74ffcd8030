// Renders the state that the server streams. Strings are inserted as text, never as HTML.
"use strict";
const byId = (id) => document.getElementById(id);
const colours = ["#3366cc", "#dc3912", "#ff9900", "#109618", "#990099", "#0099c6",
                 "#dd4477", "#66aa00", "#b82e2e", "#316395"];
let paperVersion = null;
let loop = null;       // the study's tries and tests
let chosenTry = null;  // null: follow the incumbent
let diffKey = null;    // the try whose diff is shown or requested
let chosenPlan = null; // null: follow the latest plan that has runs
let isSending = false;
const drawnFrom = new Map();

// Fills an element if its data changed. Redrawing would drop focus, input and selection.
function update(id, data, build) {
  const key = JSON.stringify(data);
  if (drawnFrom.get(id) === key) return;
  drawnFrom.set(id, key);
  byId(id).replaceChildren(...build());
}

function setList(id, rows) {
  byId(id).replaceChildren(...rows.map((row) => {
    const item = document.createElement("li");
    item.textContent = row;
    return item;
  }));
}

function setRows(id, cells) {
  byId(id).replaceChildren(...cells.map((row) => {
    const line = document.createElement("tr");
    line.append(...row.map((value) => {
      const cell = document.createElement("td");
      cell.append(value);
      return cell;
    }));
    return line;
  }));
}

function swatch(colour, text) {
  const mark = document.createElement("span"), label = document.createElement("span");
  mark.className = "swatch";
  mark.style.background = colour;
  label.append(mark, text);
  return label;
}

function svg(name, attributes, text = "") {
  const shape = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) shape.setAttribute(key, value);
  shape.textContent = text;
  return shape;
}

// Returns about five round axis ticks between low and high.
function ticks(low, high) {
  const rough = (high - low) / 6 || 1, ten = 10 ** Math.floor(Math.log10(rough));
  const step = ten * [1, 2, 5, 10].find((k) => k * ten >= rough);
  const first = Math.ceil(low / step);
  return Array.from({length: Math.floor(high / step) - first + 1},
                    (_, i) => +((first + i) * step).toPrecision(6));
}

function drawCurves(id, runs, colour) {
  const drawn = Object.entries(runs).filter(([, r]) => r.points.length > 1);
  const all = drawn.flatMap(([, r]) => r.points);
  const span = (k) => [Math.min(...all.map((p) => p[k])), Math.max(...all.map((p) => p[k]))];
  const [[x0, x1], [y0, y1]] = all.length ? [span(0), span(1)] : [[0, 1], [0, 1]];
  const x = (step) => 45 + 525 * (step - x0) / (x1 - x0 || 1);
  const y = (value) => 235 - 225 * (value - y0) / (y1 - y0 || 1);
  const grid = all.length ? [
    ...ticks(y0, y1).flatMap((v) => [
      svg("line", {x1: 45, x2: 570, y1: y(v), y2: y(v), class: "grid"}),
      svg("text", {x: 40, y: y(v) + 4, "text-anchor": "end"}, v)]),
    ...ticks(x0, x1).map((v) => svg("text", {x: x(v), y: 253, "text-anchor": "middle"}, v)),
  ] : [];
  byId(id).replaceChildren(...grid, ...drawn.map(([run, r]) => {
    const line = svg("polyline", {
      points: r.points.map(([a, b]) => `${x(a)},${y(b)}`).join(" "),
      fill: "none", stroke: colour(r.arm), "stroke-width": 1.5,
    });
    line.append(svg("title", {}, `${r.arm} ${run}`));
    return line;
  }));
}

function showAnswer(study) {
  const tested = study.plans.filter((plan) => plan.answers.length);
  const isDone = study.state === "ended" && study.ending.code === 0;
  byId("answer-title").textContent = isDone ? "Answer" : "Answer so far";
  const hasValues = study.plans.some((plan) => plan.arms.some((arm) => arm.values.length));
  update("answers", [tested, hasValues, Boolean(loop)], () => {
    if (!tested.length && !loop) return [element("div", "card", hasValues
      ? "No test has finished, so the values below are exploratory." : "There are no results yet.")];
    return tested.flatMap((plan) => plan.answers.map((answer) =>
      element("div", answer.decided && !plan.amended ? "card decided" : "card",
              element("b", "", `${answer.claim}:`), ` ${answer.evidence} `,
              element("span", "quiet", `(plan ${plan.n}${plan.amended ? ", later amended" : ""})`))));
  });
}

// Returns a text field with a button for each command, given as {command: label}.
function replyForm(prompt, labels, target = "") {
  const input = element("input", "");
  input.placeholder = input.ariaLabel = prompt;
  const form = element("form", "", input, ...Object.entries(labels).map(([command, label]) => {
    const button = element("button", command, label);
    button.type = command === "say" ? "submit" : "button";  // Enter must not approve
    button.onclick = (event) => event.detail > 1 || send(command, input, target);
    return button;
  }));
  form.onsubmit = (event) => event.preventDefault();
  return form;
}

function showAwaiting(study) {
  const card = (title, ...rest) => element("div", "card warning", paragraph(element("b", "", title)), ...rest);
  const questions = study.questions;
  const isStopped = ["ended", "dead"].includes(study.state);
  const unread = isStopped ? study.messages.waiting : 0;
  update("waits", [study.approvals, questions, study.state, unread], () => {
    const cards = study.approvals.map((request) => card(
      `Approve ${/^plan-\d{1,6}$/.test(request.target) ? request.target.replace("-", " ") : request.what}?`,
      element("pre", "", request.shown || ""),
      request.sent ? paragraph(`You sent: ${request.sent}.`)
        : replyForm("A reason or advice (optional)", {approve: "Approve", deny: "Deny"}, request.target)));
    cards.push(...questions.map((question) => card(
      `The ${question.agent} agent asks`, paragraph(question.text), replyForm("Your answer", {say: "Answer"}))));
    if (study.state === "paused") cards.push(card("The study is paused until you resume it."));
    if (isStopped && (study.ending?.code !== 0 || unread)) {
      const why = study.ending?.code && !study.approvals.length ? [paragraph(study.ending.why)] : [];
      const waiting = unread ? `It has ${count(unread, "unread message")}. ` : "";
      cards.push(card("The study is not running", ...why,
                      paragraph(`${waiting}Continue it with `, element("code", "", study.resume))));
    }
    return cards;
  });
  byId("awaiting").hidden = !byId("waits").children.length;
}

// Returns a row for each arm, with its runs' final values on a shared axis.
function drawArms(arms, colour) {
  const all = arms.flatMap((arm) => arm.values);
  const low = Math.min(...all);
  const high = Math.max(...all);
  const x = (value) => `${high > low ? 6 + 88 * (value - low) / (high - low) : 50}%`;
  const marks = high > low ? ticks(low, high) : [];
  const rows = arms.map((arm) => {
    const mean = arm.values.length ? arm.values.reduce((a, b) => a + b) / arm.values.length : null;
    const strip = svg("svg", {role: "img", "aria-label": arm.values.join(", ")});
    strip.append(...marks.map((v) => svg("line", {x1: x(v), x2: x(v), y1: 0, y2: 28, class: "grid"})));
    strip.append(...arm.values.map((v) =>
      svg("circle", {cx: x(v), cy: 14, r: 4.5, fill: colour(arm.name), opacity: 0.5})));
    if (mean !== null) strip.append(svg("line", {
      x1: x(mean), x2: x(mean), y1: 2, y2: 26, stroke: colour(arm.name), "stroke-width": 3}));
    const detail = element("div", "quiet", `${arm.settings}; ${arm.values.length} of ${count(arm.runs.length, "run")}`);
    return element("div", "arm", element("div", "", swatch(colour(arm.name), arm.name), detail),
                   element("b", "", formatNumber(mean, 4)), strip);
  });
  const axis = svg("svg", {});
  axis.append(...marks.map((v) => svg("text", {x: x(v), y: 12, "text-anchor": "middle"}, v)));
  return [...rows, element("div", "arm", element("span", ""), element("span", ""), axis)];
}

function showMetric(study) {
  const started = study.plans.filter((p) => p.arms.some((arm) =>
    arm.values.length || arm.runs.some((run) => run in study.experiments)));
  const plan = started.find((p) => p.n === chosenPlan) || started.at(-1);
  const runs = Object.entries(study.experiments);
  const arms = plan ? plan.arms : [];
  const names = [...new Set([...arms.map((arm) => arm.name), ...runs.map(([, run]) => run.arm)])];
  const colour = (arm) => colours[names.indexOf(arm) % colours.length];
  byId("results").hidden = !plan && (Boolean(loop) || !runs.length);
  byId("metric").textContent = plan ? `${plan.metric}, ${plan.direction} is better` : study.metric;
  const options = started.map((p) => [`plan ${p.n}, ${p.stage}`, p.n]);
  update("plans", options, () => options.map((option) => new Option(...option)));
  byId("plans").hidden = byId("finals").hidden = !plan;
  byId("plans").value = plan?.n;
  byId("plans").onchange = (event) => {
    chosenPlan = Number(event.target.value);
    showMetric(study);
  };
  update("arms", arms, () => drawArms(arms, colour));
  // Plans may share a run, and name its arm differently.
  const own = arms.flatMap((arm) => runs.filter(([id]) => arm.runs.includes(id))
    .map(([id, run]) => [id, {...run, arm: arm.name}]));
  drawCurves("curves", Object.fromEntries(plan ? own : runs), colour);
  byId("training").hidden = !byId("curves").children.length;
  byId("axis").textContent = `${study.metric} of the latest runs, by ${plan ? plan.axis : "step"}`;
  setRows("runs", runs.toReversed().map(([id, run]) => {
    const [step, value] = run.points.at(-1) || ["", ""];
    return [swatch(colour(run.arm), run.arm), run.seed, id, run.status, step,
            value === "" ? "" : value.toPrecision(4)];
  }));
}

function timelineEntry(entry) {
  const date = new Date(1000 * entry.time);
  const time = element("time", "quiet", date.toTimeString().slice(0, 5));
  time.title = date.toLocaleString();
  const headline = element("span", entry.failed ? "bad" : "", entry.headline);
  const text = element("pre", "");
  const node = element("details", "entry", element("summary", "", time, element("b", "", entry.agent), headline), text);
  node.classList.toggle("routine", entry.routine);
  node.classList.toggle("user", entry.agent === "user");
  node.ontoggle = async () => {
    if (!node.open) return;
    text.textContent = await fetch(`/entry/${entry.i}`).then((reply) => reply.text())
      .catch(() => "The text could not be loaded.");
  };
  return node;
}

function showTimeline(study) {
  update("timeline", study.timeline[0], () => []);  // another study has taken the folder
  // Only new entries are added, so that open ones stay open.
  const added = study.timeline.slice(byId("timeline").children.length);
  byId("timeline").prepend(...added.map(timelineEntry).reverse());
  byId("messages").hidden = !study.said.length;
  update("said", study.said, () => study.said.map((message) => element("details", "entry",
    element("summary", "", element("span", "", message.text), element("i", "quiet", message.state)),
    element("pre", "", message.answers.join("\n")))));
  const findings = Object.entries(study.findings);
  byId("checks").hidden = !findings.length;
  setList("findings", findings.map(([gate, lines]) => `${gate}: ${lines.join("; ")}`));
}

function element(name, className, ...children) {
  const node = document.createElement(name);
  node.className = className;
  node.append(...children);
  return node;
}

const paragraph = (...children) => element("p", "", ...children);
const count = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;
const shorten = (text, n) => text.length > n ? `${text.slice(0, n)}…` : text;
const formatNumber = (value, digits = 5) => value == null ? "–"
  : Math.abs(value) >= 1e7 ? value.toExponential(2) : `${+value.toPrecision(digits)}`;
const formatSigned = (value) => (value > 0 ? "+" : "") + formatNumber(value, 3);
const toSentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;
const nameTry = (n) => n ? `try ${n}` : "the baseline";
const formatCodes = (texts) => texts.flatMap((text) => [element("code", "", text), " "]);
// Scores are comparable only if they have the same version of the data.
const dataVersion = (n) => loop.data_changes.filter((change) => change.n <= n).length;

function showWinner() {
  const best = loop.tries[loop.incumbent];
  const test = loop.tests.findLast((t) => t.attempt === best.n);
  const isConfirmed = Boolean(test && test.confirmed && !test.stale);
  const isStale = dataVersion(best.n) < loop.data_changes.length;
  const score = `${loop.metric} ${formatNumber(best.score)}${isStale ? " on the earlier data" : ""}`;
  const lines = [];
  if (best.n === 0) {
    lines.push(paragraph(`The baseline is the best so far: ${score}`));
    lines.push(paragraph(loop.tries.length > 1 ? "No valid try has beaten it." : "Nothing has been tried yet."));
  } else {
    const baseline = dataVersion(best.n) === dataVersion(0)
      ? `, from ${formatNumber(loop.tries[0].score)} at the baseline` : "";
    lines.push(paragraph(`Try ${best.n} ${isConfirmed ? "wins" : "is the best so far"}: ${score}${baseline}`));
    const steps = [];
    for (let step = best; step.parent !== null; step = loop.tries[step.parent]) steps.unshift(step);
    const earlier = steps.length > 6 ? [`${steps.length - 6} earlier tries`] : [];
    const ideas = steps.slice(-6).map((step) => `${shorten(step.idea, 120)} (try ${step.n})`);
    lines.push(paragraph([...earlier, ...ideas].join(" + ")));
    let verdict = "It is not confirmed yet, so the gain may be luck.";
    if (test) verdict = `Its test against ${nameTry(test.against)} did not confirm a gain.`;
    if (test && test.stale) verdict = "It has not been tested since the data changed.";
    if (isConfirmed) verdict = `Confirmed against ${nameTry(test.against)}, ${describeData(test)}.`;
    if (test && !test.stale && test.difference != null) verdict += ` Difference in ${describeDifference(test)}.`;
    lines.push(paragraph(verdict));
  }
  const winner = loop.tries.findLast((t) => t.confirmed && !t.retracted);  // the try that `apply` takes
  if (winner && loop.apply) {
    const subject = winner === best ? "it" : `the last confirmed one, try ${winner.n},`;
    lines.at(-1).append(` Take ${subject} with `, element("code", "", loop.apply));
  }
  byId("winner").className = isConfirmed ? "card confirmed" : "card";
  byId("winner").replaceChildren(...lines);
  const warnings = loop.data_changes.map((change) =>
    `The ${change.what || "data"} changed before try ${change.n} (${change.inputs.join(", ")}). `
    + "Scores before and after are not comparable.");
  for (const t of loop.tries) {
    if (t.jump && !t.retracted) warnings.push(`Try ${t.n} is flagged: ${t.jump}`);
    if (t.retracted && t.retracted !== loop.tries[t.parent].retracted)
      warnings.push(`Try ${t.n} is retracted, with all that builds on it: ${t.retracted}`);
  }
  warnings.push(...loop.warnings.map(toSentence));
  byId("changes").replaceChildren(...warnings.map((text) => element("div", "card warning", text)));
}

function drawScores() {
  const valid = loop.tries.filter((t) => !t.retracted);
  const scores = valid.map((t) => t.score).filter((score) => score !== null);
  const kept = valid.filter((t) => t.kept && t.score !== null).map((t) => t.score);
  // One diverged try must not flatten the others, so it is drawn at the edge.
  const reach = 3 * (Math.max(...kept) - Math.min(...kept)) || Infinity;
  const near = scores.filter((s) => s >= Math.min(...kept) - reach && s <= Math.max(...kept) + reach);
  const lowest = Math.min(...near);
  const highest = Math.max(...near);
  const margin = 0.15 * (highest - lowest || Math.abs(highest) || 1);
  const low = lowest - margin;
  const high = highest + margin;
  const x = (n) => 60 + 530 * (n + 0.5) / loop.tries.length;
  const y = (score) => 195 - 180 * (Math.min(Math.max(score, low), high) - low) / (high - low);
  const stride = Math.ceil(loop.tries.length / 20);
  const shapes = ticks(low, high).flatMap((v) => [
    svg("line", {x1: 60, x2: 590, y1: y(v), y2: y(v), class: "grid"}),
    svg("text", {x: 55, y: y(v) + 4, "text-anchor": "end"}, v)]);
  for (const t of loop.tries.filter((t) => t.n % stride === 0))
    shapes.push(svg("text", {x: x(t.n), y: 212, "text-anchor": "middle"}, t.n));
  shapes.push(svg("text", {x: 325, y: 227, "text-anchor": "middle"}, "try (0 is the baseline)"));
  for (const change of loop.data_changes) {
    const at = x(change.n - 0.5);
    shapes.push(svg("line", {x1: at, x2: at, y1: 12, y2: 200, class: "change"}));
    shapes.push(svg("text", {x: at, y: 9, "text-anchor": "end"}, `${change.what || "data"} changed`));
  }
  let path = "";
  let version = null;
  for (const t of loop.tries) {
    let best = t.kept ? t : loop.tries[t.parent];
    while (best.retracted) best = loop.tries[best.parent];
    if (best.score === null || dataVersion(best.n) !== dataVersion(t.n)) {
      version = null;
      continue;
    }
    path += version === dataVersion(t.n) ? `H${x(t.n)}V${y(best.score)}` : `M${x(t.n)},${y(best.score)}`;
    version = dataVersion(t.n);
  }
  shapes.push(svg("path", {d: path, class: "best good"}));
  for (const t of loop.tries) {
    const isOutside = t.score < low || t.score > high;
    const hasScore = t.score !== null && !t.retracted;
    const mark = !hasScore
      ? svg("text", {x: x(t.n), y: 198, "text-anchor": "middle", class: "bad"}, t.retracted ? "⊘" : "✕")
      : svg("circle", {cx: x(t.n), cy: y(t.score), r: t.n === loop.incumbent ? 7 : 4.5,
                       class: `${t.kept ? "good" : ""} ${t.jump ? "flagged" : ""}`});
    mark.append(svg("title", {}, `try ${t.n}: ${shorten(t.idea, 200)}`));
    mark.onclick = () => selectTry(t.n);
    shapes.push(mark);
    if (hasScore && isOutside)
      shapes.push(svg("text", {x: x(t.n) - 8, y: y(t.score) + 4, "text-anchor": "end"},
                      `${formatNumber(t.score, 3)} ${t.score > high ? "↑" : "↓"}`));
  }
  byId("marks").hidden = !loop.tries.some((t) => t.retracted || t.jump);
  byId("goal").textContent = `${loop.metric}, ${loop.direction} is better`;
  byId("scores").replaceChildren(...shapes);
}

// Studies of release 0.3.0 record no data.
const describeData = (test) => test.data || "on fresh seeds";

function describeDifference(test) {
  const level = test.level ? `${formatNumber(100 * test.level, 6)} % ` : "";
  const interval = test.interval.includes(null) ? ""
    : `, ${level}interval ${test.interval.map(formatSigned).join(" to ")}`;
  return `${loop.metric} ${formatSigned(test.difference)}${interval}`;
}

function describeTest(test) {
  const outcomes = {undecided: "no difference was shown", unstable: "a run diverged",
                    equivalent: "they are equivalent", [loop.direction]: "runs failed"};
  const isRetracted = [test.attempt, test.against].some((n) => loop.tries[n].retracted);
  let verdict = test.confirmed ? "confirmed" : `not confirmed, ${outcomes[test.found] || "it is worse"}`;
  if (isRetracted) verdict = "retracted";
  const lines = [paragraph(element("b", "", `Try ${test.attempt} against ${nameTry(test.against)}: ${verdict}`))];
  if (test.difference != null)
    lines.push(paragraph(`${describeDifference(test)}, p = ${formatNumber(test.p, 2)}`));
  const design = [test.seeds && count(test.seeds, "seed"), test.rows && count(test.rows, "row"),
                  test.groups && count(test.groups, "group"),
                  test.holdout_uses && `use ${test.holdout_uses} of the holdout`,
                  test.alpha && `alpha ${formatNumber(test.alpha, 3)}`].filter(Boolean);
  lines.push(element("p", "quiet", `Tested ${describeData(test)}: ${design.join(", ")}.`));
  lines.push(...(test.caveats || []).map((text) => element("p", "quiet", toSentence(text))));
  if (test.stale) lines.push(paragraph("The data has changed since."));
  return element("div", test.confirmed && !test.stale && !isRetracted ? "card confirmed" : "card", ...lines);
}

function showTests() {
  const cards = loop.tests.map(describeTest).reverse();
  byId("tests").replaceChildren(...cards.length ? cards : [paragraph("No try has been tested yet.")]);
  byId("alpha").textContent = loop.alpha_left === null ? ""
    : `Alpha left: ${formatNumber(loop.alpha_left, 3)} of ${loop.alpha}, the study's budget for false gains.`;
}

function describeResult(t) {
  if (t.n === 0) return element("span", "", "baseline");
  if (t.retracted) return element("span", "bad", "retracted");
  if (t.jump) return element("b", "flagged", `${t.kept ? "kept" : "discarded"}, flagged`);
  if (t.status !== "done") return element("span", "bad", t.status);
  if (t.n === loop.incumbent) return element("b", "good", "kept, best");
  return t.kept ? element("span", "good", "kept") : element("span", "quiet", "discarded");
}

function showTries() {
  const rows = loop.tries.flatMap((t) => {
    const change = shorten([...t.settings, ...t.files].join(", "), 120);
    const idea = element("div", "", shorten(t.idea, 300), element("div", "quiet", change));
    const cells = [t.n, idea, formatNumber(t.score), formatSigned(t.difference), describeResult(t)];
    const row = element("tr", "", ...cells.map((cell) => element("td", "", cell)));
    row.dataset.n = t.n;
    row.tabIndex = 0;
    row.onclick = () => selectTry(t.n);
    row.onkeydown = (event) => { if (event.key === "Enter") selectTry(t.n); };
    if (!loop.data_changes.some((c) => c.n === t.n)) return [row];
    const divider = element("td", "", "The data or the environment changed: scores above and below are not comparable.");
    divider.colSpan = cells.length;
    return [element("tr", "", divider), row];
  });
  byId("tries").replaceChildren(...rows);
}

function selectTry(n) {
  chosenTry = n;
  const t = loop.tries[n] || loop.tries[loop.incumbent];
  for (const row of byId("tries").rows) row.ariaCurrent = row.dataset.n === `${t.n}`;
  byId("selected").textContent = t.n ? `Try ${t.n}: change against ${nameTry(t.parent)}` : "The baseline";
  const lines = t.n ? [paragraph(t.idea)] : [];
  if (t.status !== "done") lines.push(element("p", "bad", `${t.status}: ${t.reason || "no score"}`));
  if (t.retracted) lines.push(element("p", "bad", `Retracted: ${t.retracted}`));
  if (t.jump) lines.push(element("p", "flagged", `Flagged: ${t.jump}`));
  lines.push(paragraph("Settings: ", ...t.settings.length ? formatCodes(t.settings) : ["unchanged"]));
  const inherited = t.overrides.filter((setting) => !t.settings.includes(setting));
  if (inherited.length) lines.push(paragraph("Inherited: ", ...formatCodes(inherited)));
  if (!t.files.length) lines.push(paragraph("Code: unchanged"));
  if (t.runs) lines.push(element("p", "quiet",
    `${count(t.runs.length, "seed")}; log: runs/${t.runs[0]}/stdout.log`));
  byId("details").replaceChildren(...lines);
  showDiff(t);
}

async function showDiff(t) {
  const key = `${t.n} ${t.runs}`;
  if (key === diffKey) return;
  diffKey = key;
  byId("diff").replaceChildren();
  const diff = await fetch(`/diff/${t.n}`).then((reply) => reply.json()).catch(() => null);
  if (key !== diffKey) return;  // another try was selected meanwhile
  if (!diff) {
    diffKey = null;
    byId("diff").replaceChildren(element("p", "bad", "The diff could not be loaded."));
    return;
  }
  const styles = {"+": "added", "-": "removed", "@": "quiet"};
  byId("diff").replaceChildren(...diff.files.flatMap((file) => {
    const lines = file.lines.map((line) => element("div", styles[line[0]] || "", line));
    if (file.omitted) lines.push(element("div", "quiet", `${count(file.omitted, "more line")} not shown`));
    const title = element("h3", "", file.name, element("span", "quiet", file.note && ` (${file.note})`));
    return lines.length ? [title, element("pre", "", ...lines)] : [title];
  }), paragraph(diff.note));
}

function showLoop(study) {
  for (const id of ["loop", "winner", "changes"]) byId(id).hidden = !study.loop;
  // Redrawing would drop the user's focus and text selection.
  if (JSON.stringify(study.loop) === JSON.stringify(loop)) return;
  loop = study.loop;
  if (!loop) return;
  showWinner();
  drawScores();
  showTests();
  showTries();
  selectTry(chosenTry);
}

// Shows what a verb is running, or else why a study of verbs is incomplete.
function showCurrentVerb(study) {
  const runs = Object.values(study.experiments);
  const lines = [];
  if (runs.length && study.plan) {
    const arms = study.plan.arms.map((arm) => arm.name.replace(/^try/, "try "));
    const title = study.plan.comparisons.length
      ? `Testing ${arms.join(" against ")}` : `Running ${arms[0]}: ${study.plan.why || ""}`;
    lines.push(paragraph(element("b", "", title)), ...runs.map((run) => {
      const [step, value] = run.points.at(-1) || [];
      const last = value === undefined ? "" : `: ${study.metric} ${formatNumber(value)} at step ${step}`;
      return paragraph(`${run.arm}, seed ${run.seed}${last}`);
    }));
  } else if (study.runs.unfinished) {
    lines.push(paragraph(`An interrupted command left ${count(study.runs.unfinished, "run")} unfinished. `
                         + "Repeat it to continue."));
  } else if (!study.loop && study.state === "idle") {
    lines.push(paragraph("The baseline has no score. Repeat ", element("code", "", "jaxlab research open"),
                         " to see why, or to run it again."));
  }
  byId("progress").hidden = !lines.length;
  byId("current").replaceChildren(element("div", "card", ...lines));
  drawCurves("live", study.experiments, (arm) => colours[arm === runs[0].arm ? 0 : 1]);
}

function showPaper(study) {
  byId("publication").hidden = !study.paper && study.led_by !== "agents";
  const files = study.paper ? ["paper", ...study.has_supplement ? ["supplement"] : []] : [];
  const outdated = study.paper ? study.outdated : [];
  update("paper-notes", [files, outdated], () => [
    ...outdated.slice(0, 1).map((change) =>
      element("div", "card warning", `This paper is outdated: ${change}. Write it again.`)),
    paragraph(...files.flatMap((name) => [
      Object.assign(element("a", "", `${name}.pdf`), {href: `/${name}.pdf`, target: "_blank"}), " "]))]);
  if (!study.paper || study.paper === paperVersion) return;
  paperVersion = study.paper;
  const frame = document.createElement("iframe");
  frame.title = "paper";
  frame.src = `/paper.pdf?at=${paperVersion}`;
  byId("paper").replaceChildren(frame);
}

function render(study) {
  byId("question").textContent = study.question;
  document.title = `${study.state}: ${study.question}`;
  byId("state").textContent = study.state;
  for (const id of ["answer", "awaiting", "box", "agents"]) byId(id).hidden = study.led_by !== "agents";
  byId("progress").hidden = true;
  showLoop(study);
  showPaper(study);
  if (study.last === undefined) return;
  const usage = study.usage;
  if (study.led_by === "verbs") {
    byId("usage").textContent = `${count(study.runs.done || 0, "run")} done, ${usage.wall.toFixed(0)} s in runs`;
    showCurrentVerb(study);
    return;
  }
  const tokens = usage.tokens_in + usage.tokens_out;
  const isWorking = study.active && study.state === "running" && !study.approvals.length;
  byId("usage").textContent = [
    isWorking && `${study.active.agent} is working`,
    `led by ${study.model === "rule" ? "fixed rules" : study.model}`,
    ...Object.entries(study.runs).map(([status, n]) => `${count(n, "run")} ${status}`),
    count(usage.requests, "request"), tokens && `${tokens.toLocaleString("en")} tokens`,
    usage.usd && `${formatNumber(usage.usd, 3)} USD`,
    usage.wall < 120 ? `${usage.wall.toFixed(0)} s` : `${(usage.wall / 60).toFixed(0)} min`,
    `${(usage.disk / 1e6).toFixed(1)} MB`,
  ].filter(Boolean).map((text) => `· ${text}`).join(" ");
  // These commands reach only a driver that is running.
  for (const button of document.querySelectorAll("[data-command]"))
    button.hidden = !["running", "paused"].includes(study.state);
  showAnswer(study);
  showAwaiting(study);
  showMetric(study);
  showTimeline(study);
}

// Sends one command at a time, with the text of `input` if there is one.
async function send(command, input = null, target = "") {
  const text = input ? input.value.trim() : "";
  if (isSending || (command === "say" && !text)) return;
  isSending = true;
  const reply = await fetch("/message", {
    method: "POST",
    headers: {"content-type": "application/json"},
    body: JSON.stringify({command, text, target}),
  }).catch(() => null);
  isSending = false;
  if (reply?.ok && input) input.value = "";
  byId("sent").textContent = reply?.ok ? `sent: ${command} ${target} ${text}`
    : `not sent: ${reply ? await reply.text() : "the server does not answer"}`;
}

byId("box").addEventListener("submit", (event) => {
  event.preventDefault();
  send("say", byId("text"));
});
// `detail` counts the clicks of a double click.
for (const button of document.querySelectorAll("[data-command]"))
  button.onclick = (event) => event.detail > 1 || send(button.dataset.command);

const source = new EventSource("/events");
source.onmessage = (event) => render(JSON.parse(event.data));
source.onerror = () => { byId("state").textContent = "disconnected from the server"; };
