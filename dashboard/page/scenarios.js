// Scenarios: runs a built-in one on this cluster, and shows its time line and its verdicts while it runs.

import { call, get, getFile } from "./api.js";
import { fillSelect, h, list, set, setStyle, text } from "./dom.js";
import { duration } from "./format.js";
import { attempt } from "./message.js";
import { download } from "./save.js";
import { store, watch } from "./store.js";

const RUN = "/skein/v1/testbed/scenarios/run";
const INTERVAL_MS = 500;
const SAMPLE_APP = "hello";
/** The sign and the class of each kind of entry of the time line. */
const SIGNS = { fault: ["▶", "warn"], healed: ["■", "ok"], seen: ["", ""], recovered: ["✓", "ok"], broken: ["✗", "bad"] };
const OUTCOMES = {
  survived: ["✓ Survived", "ok"],
  failed: ["✗ Failed", "bad"],
  undecided: ["? Can't judge", "warn"],
  not_confirmed: ["? A fault was not confirmed", "warn"],
};

/** Returns the panel. It reads the latest run while it is visible, also a run that another page has started. */
export function scenarioPanel() {
  const start = h("button", { type: "submit" }, "Run");
  const shown = h("div", { id: "scenario-run" });
  const draw = (run) => {
    start.disabled = isActive(run);
    if (run) drawRun(shown, run);
  };
  const panel = h("section", { id: "scenarios", class: "panel" }, h("h2", null, "Run a scenario"), startForm(start, draw), shown);
  const next = async () => {
    // While the testbed does not answer, the header of the page says so.
    if (panel.offsetParent && !document.hidden) await get(RUN).then(draw, () => {});
    setTimeout(next, INTERVAL_MS);
  };
  next();
  return panel;
}

const isActive = (run) => run?.state === "preparing" || run?.state === "running";

function startForm(button, draw) {
  const scenario = h("select", { name: "scenario", "aria-label": "Scenario" });
  const app = h("select", { name: "app", "aria-label": "App in the place of the sample app" });
  const form = h("form", { id: "scenario-form", class: "inject" }, h("span", { class: "line" }, scenario, app, button));
  const fillApps = () => {
    const others = [...store.apps.keys()].filter((name) => name !== SAMPLE_APP).sort().slice(0, 1_000);
    const names = store.apps.has(SAMPLE_APP) ? [SAMPLE_APP, ...others] : others;
    fillSelect(app, names.map((name) => [name, `with ${name}`]));
  };
  watch((names) => names.has("apps") && fillApps());
  fillApps();
  attempt(async () => scenario.replaceChildren(...optionGroups(await get("/skein/v1/testbed/scenarios"))));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const body = { scenario: scenario.value, app: app.value && app.value !== SAMPLE_APP ? app.value : undefined };
    const run = await attempt(() => call("POST", RUN, { body }));
    if (run) draw(run);
  });
  return form;
}

function optionGroups(scenarios) {
  const option = ({ name, title, problem }) =>
    h("option", { value: name, disabled: problem !== null, title: problem }, problem ? `${title} (needs other nodes)` : title);
  const groups = [...new Set(scenarios.map(({ group }) => group))];
  return groups.map((label) => h("optgroup", { label }, scenarios.filter(({ group }) => group === label).map(option)));
}

function drawRun(parent, run) {
  const key = String(run.number);
  if (parent.dataset.run !== key) {
    parent.dataset.run = key;
    parent.replaceChildren(...runElements(run));
  }
  const part = (selector) => parent.querySelector(selector);
  const [words, kind] = status(run);
  text(part(".outcome"), words);
  set(part(".outcome"), "class", `outcome text-${kind}`);
  part(".stop").hidden = !isActive(run);
  part(".report").hidden = run.state !== "finished";
  // During the run, only the requests that have ended are known. The record has all, by the second in which they began.
  const seconds = run.record?.traffic.seconds ?? run.seconds;
  drawSeconds(part(".seconds"), seconds, run);
  text(part(".traffic"), `Requests that ${run.record ? "began" : "ended"} in each second: ${describeTraffic(seconds)}`);
  // An observation is reported when all nodes have answered, which can be after later entries.
  const entries = [...run.timeline.entries()].sort(([, a], [, b]) => a.at_ms - b.at_ms);
  list(part(".events"), entries, ([index]) => index, ([, entry]) => timelineRow(entry), () => {});
  if (part(".verdicts").dataset.state !== run.state) {
    part(".verdicts").dataset.state = run.state;
    part(".verdicts").replaceChildren(...(run.record ? verdicts(run.record) : []));
  }
}

function runElements({ scenario, title, seed }) {
  const stop = () => attempt(() => call("DELETE", RUN));
  const report = () => attempt(async () => download(await getFile(`${RUN}/report`), scenario));
  return [
    h(
      "div",
      { class: "panel-head" },
      h("p", null, h("b", null, title), " ", h("small", null, `${scenario}, seed ${seed}`)),
      h("button", { type: "button", class: "quiet stop", click: stop }, "Stop and heal"),
      h("button", { type: "button", class: "quiet report", click: report }, "Save the report"),
    ),
    h("p", { class: "outcome" }),
    h("div", { class: "seconds", "aria-hidden": "true" }),
    h("p", { class: "traffic hint" }),
    h("div", { class: "run-grid" }, h("div", null, h("h3", null, "Time line"), h("ol", { class: "events" })), h("div", { class: "verdicts" })),
  ];
}

/** The state of a run in words, with its class. */
function status(run) {
  if (run.state === "preparing") return ["Preparing…", "off"];
  if (run.state === "running") return [`Running: ${run.seconds.length} of ${Math.max(run.seconds.length, Math.round(run.length_ms / 1_000))} s`, "off"];
  if (run.state === "stopped") return ["Stopped. The faults of the scenario are healed.", "off"];
  if (run.state === "error") return [`✗ No verdict: ${run.error}`, "bad"];
  return OUTCOMES[run.outcome];
}

/** One bar for each second of the load. Failed requests are its hatched top, and a sign marks faults and healings. */
function drawSeconds(parent, seconds, { timeline, length_ms }) {
  const most = Math.max(1, ...seconds.map(({ sent }) => sent));
  const slots = Array.from({ length: Math.max(seconds.length, Math.ceil(length_ms / 1_000)) }, (_, index) => index);
  const create = () => h("span", null, h("small"), h("i", { class: "failed" }), h("i"));
  list(parent, slots, (index) => index, create, (bar, index) => {
    const { sent = 0, failed = 0, p99_ms = null } = seconds[index] ?? {};
    const isChange = ({ at_ms, kind }) => Math.floor(at_ms / 1_000) === index && (kind === "fault" || kind === "healed");
    const [sign, failedPart, answeredPart] = bar.children;
    text(sign, SIGNS[timeline.find(isChange)?.kind]?.[0] ?? "");
    setStyle(failedPart, { height: `${(failed / most) * 70}%` });
    setStyle(answeredPart, { height: `${((sent - failed) / most) * 70}%` });
    set(bar, "title", `second ${index + 1}: ${sent - failed} answered, ${failed} failed, p99 ${duration(p99_ms)}`);
  });
}

function describeTraffic(seconds) {
  const sum = (name) => seconds.reduce((total, second) => total + second[name], 0);
  return `${sum("sent")} in all, of which ${sum("failed")} failed.`;
}

function timelineRow({ at_ms, kind, text: words }) {
  const [sign, colour] = SIGNS[kind];
  return h("li", null, h("time", null, `${(at_ms / 1_000).toFixed(1)} s`), h("span", { class: `text-${colour}` }, sign), h("span", null, words));
}

function verdicts({ verdicts: { happened, survived, not_checked }, repeat }) {
  const section = (question, findings) => [
    h("h3", null, `${question} ${answer(findings)}`),
    h("ul", null, findings.map(findingRow)),
  ];
  return [
    ...(happened.length > 0 ? section("Did the faults happen?", happened) : []),
    ...section("Did the app survive?", survived),
    ...not_checked.map((gap) => h("p", { class: "hint" }, gap)),
    h("p", { class: "hint" }, "Repeat it: ", h("code", null, repeat)),
  ];
}

function answer(findings) {
  if (findings.some(({ held, undecided }) => !held && !undecided)) return "No";
  return findings.some(({ undecided }) => undecided) ? "Can't judge" : "Yes";
}

function findingRow({ expected, held, undecided, observed, evidence, before = [], log = [] }) {
  const lines = [...evidence, ...before.map((change) => `before it: ${change}`), ...log.map((line) => `log: ${line}`)];
  const [sign, colour] = held ? ["✓", "ok"] : undecided ? ["?", "warn"] : ["✗", "bad"];
  return h(
    "li",
    null,
    h("span", { class: `text-${colour}` }, sign),
    h("div", null, h("b", null, expected), `: ${observed}`, lines.length > 0 && h("pre", { tabindex: "0" }, lines.join("\n"))),
  );
}
