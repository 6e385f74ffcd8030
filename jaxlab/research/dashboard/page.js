// Renders the state that the server streams. Strings are inserted as text, never as HTML.
"use strict";
const byId = (id) => document.getElementById(id);
const colours = ["#3366cc", "#dc3912", "#ff9900", "#109618", "#990099", "#0099c6",
                 "#dd4477", "#66aa00", "#b82e2e", "#316395"];
let paperVersion = null;
let loop = null;       // the study's tries and tests
let chosenTry = null;  // null: follow the incumbent
let diffKey = null;    // the try whose diff is shown or requested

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
  const x = (step) => 45 + 545 * (step - x0) / (x1 - x0 || 1);
  const y = (value) => 235 - 225 * (value - y0) / (y1 - y0 || 1);
  const grid = all.length ? [
    ...ticks(y0, y1).flatMap((v) => [
      svg("line", {x1: 45, x2: 590, y1: y(v), y2: y(v), class: "grid"}),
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

function describePlan(plan) {
  const tests = plan.comparisons.length
    ? `analyzed after ${plan.looks.join(" and ")}; minimum effect size ${plan.min_effect}`
    : "pilot, no tests";
  return `${plan.metric}, ${plan.direction} is better; ${plan.seeds.length} seeds, ${tests}`;
}

function showExperiments(study) {
  const plan = study.plan, names = Object.values(study.experiments).map((r) => r.arm);
  const arms = [...new Set([...(plan ? plan.arms.map((a) => a.name) : []), ...names])];
  const colour = (arm) => colours[arms.indexOf(arm) % colours.length];
  byId("plan").textContent = plan ? describePlan(plan) : "none yet";
  byId("registered").textContent = plan ? JSON.stringify(plan, null, 1) : "";
  setRows("arms", plan ? plan.arms.map((a) => [
    swatch(colour(a.name), a.name), a.config,
    Object.entries(a.overrides).map(([k, v]) => `${k}=${v}`).join(" ")]) : []);
  setList("looks", study.looks.flatMap((look) => Object.entries(look.found).map(([name, found]) =>
    `plan ${look.plan}, analysis ${look.look + 1}: ${name} is ${found}`)));
  byId("metric").textContent = study.metric;
  drawCurves("curves", study.experiments, colour);
  setRows("runs", Object.entries(study.experiments).reverse().map(([run, r]) => {
    const [step, value] = r.points.at(-1) || ["", ""];
    return [swatch(colour(r.arm), r.arm), r.seed, run, r.status, step,
            value === "" ? "" : value.toPrecision(4)];
  }));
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
    lines.push(paragraph(loop.tries.length > 1 ? "No try has beaten it." : "Nothing has been tried yet."));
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
    lines.push(paragraph(verdict));
  }
  const winner = loop.tries.findLast((t) => t.confirmed);  // the try that `apply` takes
  if (winner && loop.apply) {
    const subject = winner === best ? "it" : `the last confirmed one, try ${winner.n},`;
    lines.at(-1).append(` Take ${subject} with `, element("code", "", loop.apply));
  }
  byId("winner").className = isConfirmed ? "card confirmed" : "card";
  byId("winner").replaceChildren(...lines);
  const warnings = loop.data_changes.map((change) =>
    `The data changed before try ${change.n} (${shorten(change.inputs.join(", "), 200)}). `
    + "Scores before and after are not comparable.");
  warnings.push(...loop.warnings.map(toSentence));
  byId("changes").replaceChildren(...warnings.map((text) => element("div", "card warning", text)));
}

function drawScores() {
  const scores = loop.tries.map((t) => t.score).filter((score) => score !== null);
  const kept = loop.tries.filter((t) => t.kept && t.score !== null).map((t) => t.score);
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
    shapes.push(svg("text", {x: at, y: 9, "text-anchor": "end"}, "data changed"));
  }
  let path = "";
  let version = null;
  for (const t of loop.tries) {
    const best = t.kept ? t : loop.tries[t.parent];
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
    const mark = t.score === null
      ? svg("text", {x: x(t.n), y: 198, "text-anchor": "middle", class: "bad"}, "✕")
      : svg("circle", {cx: x(t.n), cy: y(t.score), r: t.n === loop.incumbent ? 7 : 4.5,
                       class: t.kept ? "good" : ""});
    mark.append(svg("title", {}, `try ${t.n}: ${shorten(t.idea, 200)}`));
    mark.onclick = () => selectTry(t.n);
    shapes.push(mark);
    if (t.score !== null && isOutside)
      shapes.push(svg("text", {x: x(t.n) - 8, y: y(t.score) + 4, "text-anchor": "end"},
                      `${formatNumber(t.score, 3)} ${t.score > high ? "↑" : "↓"}`));
  }
  byId("goal").textContent = `${loop.metric}, ${loop.direction} is better`;
  byId("scores").replaceChildren(...shapes);
}

// Studies of release 0.3.0 record no data, and had no holdout.
const describeData = (test) => test.data || "on fresh seeds, with the same data";

function describeTest(test) {
  const outcomes = {undecided: "no difference was shown", unstable: "a run diverged",
                    equivalent: "they are equivalent", [loop.direction]: "runs failed"};
  const verdict = test.confirmed ? "confirmed" : `not confirmed, ${outcomes[test.found] || "it is worse"}`;
  const lines = [paragraph(element("b", "", `Try ${test.attempt} against ${nameTry(test.against)}: ${verdict}`))];
  if (test.difference != null) {
    const level = test.level ? `${formatNumber(100 * test.level, 4)} % ` : "";
    const interval = test.interval.includes(null) ? ""
      : `, ${level}interval ${test.interval.map(formatSigned).join(" to ")}`;
    lines.push(paragraph(`${loop.metric} ${formatSigned(test.difference)}${interval}, `
                         + `p = ${formatNumber(test.p, 2)}`));
  }
  const design = [test.seeds && count(test.seeds, "seed"), test.rows && count(test.rows, "row"),
                  test.groups && count(test.groups, "group"),
                  test.holdout_uses && `use ${test.holdout_uses} of the holdout`,
                  test.alpha && `alpha ${formatNumber(test.alpha, 3)}`].filter(Boolean);
  lines.push(element("p", "quiet", `Tested ${describeData(test)}: ${design.join(", ")}.`));
  lines.push(...(test.caveats || []).map((text) => element("p", "quiet", toSentence(text))));
  if (test.stale) lines.push(paragraph("The data has changed since."));
  return element("div", test.confirmed && !test.stale ? "card confirmed" : "card", ...lines);
}

function showTests() {
  const cards = loop.tests.map(describeTest).reverse();
  byId("tests").replaceChildren(...cards.length ? cards : [paragraph("No try has been tested yet.")]);
  byId("alpha").textContent = loop.alpha_left === null ? ""
    : `Alpha left: ${formatNumber(loop.alpha_left, 3)} of ${loop.alpha}, the study's budget for false gains.`;
}

function describeResult(t) {
  if (t.n === 0) return element("span", "", "baseline");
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
    const divider = element("td", "", "The data changed: scores above and below are not comparable.");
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
  byId("loop").hidden = !study.loop;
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
      ? `Testing ${arms.join(" against ")}` : `Running ${arms[0]}: ${shorten(study.plan.why || "", 300)}`;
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
  const active = study.active && study.state === "running" ? `, active: ${study.active.agent}` : "";
  const end = study.ending && study.state !== "running"
    ? ` (${study.ending.status}, ${study.ending.code}): ${study.ending.why}` : "";
  byId("state").textContent = study.state + active + end;
  byId("box").hidden = byId("agents").hidden = study.led_by !== "agents";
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
  byId("usage").textContent = `${usage.requests} requests, ${usage.tokens_in + usage.tokens_out} `
    + `tokens, ${usage.usd.toFixed(4)} USD, ${usage.wall.toFixed(0)} s, `
    + `${(usage.disk / 1e6).toFixed(1)} MB`;
  const turns = byId("turns"), below = turns.scrollHeight - turns.scrollTop - turns.clientHeight;
  setList("turns", study.last);
  if (below < 40) turns.scrollTop = turns.scrollHeight;
  showExperiments(study);
  setList("said", study.said.map((m) => `${m.text} — ${m.answer || "unread"}`));
  setList("sessions", study.sessions.map((s) =>
    `${s.agent}: ${s.task.slice(0, 120)} (${s.status || "active"}, ${s.turns} turns)`));
  setList("findings", Object.entries(study.findings).map(([g, f]) => `${g}: ${f.join("; ")}`));
  byId("waits").replaceChildren(...study.waits_for.map((target) => {
    const item = document.createElement("li");
    item.append(`approval needed for ${target} `);
    for (const command of ["approve", "deny"]) {
      const button = document.createElement("button");
      button.textContent = command;
      button.onclick = () => send(command, "", target);
      item.append(button);
    }
    return item;
  }));
}

async function send(command, text, target = "") {
  const reply = await fetch("/message", {
    method: "POST",
    headers: {"content-type": "application/json"},
    body: JSON.stringify({command, text, target}),
  });
  byId("sent").textContent = reply.ok ? `sent: ${command} ${target} ${text}`
                                    : `not sent: ${await reply.text()}`;
  if (reply.ok) byId("text").value = "";
}

byId("box").addEventListener("submit", (event) => {
  event.preventDefault();
  if (byId("text").value.trim()) send("say", byId("text").value.trim());
});
for (const button of document.querySelectorAll("[data-command]"))
  button.onclick = () => send(button.dataset.command, byId("text").value.trim());

const source = new EventSource("/events");
source.onmessage = (event) => render(JSON.parse(event.data));
source.onerror = () => { byId("state").textContent = "disconnected from the server"; };
