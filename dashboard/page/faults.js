// Faults: inject them, heal them, run scenarios, and read what the cluster noticed.

import { get } from "./api.js";
import { fillSelect, h, list, set, text } from "./dom.js";
import { describe, faultsBetweenApps, followFaults, heal, inject } from "./faultstate.js";
import { clock, duration } from "./format.js";
import { nodeRow } from "./nodemenu.js";
import { snapshot } from "./recorded.js";
import { scenarioPanel } from "./scenarios.js";
import { store, watch } from "./store.js";

const EXAMPLES = [
  ["Cut off a region", ([a]) => `partition ${a}`],
  ["Slow link", ([a, b]) => `latency ${a} ${b} 200ms --jitter 50ms`],
  ["Lossy link", ([a, b]) => `loss ${a} ${b} 10%`],
  ["Narrow link", ([a, b]) => `rate ${a} ${b} 1mbit`],
];
const BETWEEN_APPS = [
  ["latency A B 200ms", "200 ms slower"],
  ["partition A B", "nothing passes"],
  ["loss A B 10%", "10 % are lost"],
  ["rate A B 1mbit", "1 Mbit/s"],
  ["reset A B", "reset connections"],
  ["refuse A B", "refuse connections"],
];
const TIMES = [["", "until I heal it"], ["10000", "for 10 seconds"], ["60000", "for a minute"], ["600000", "for 10 minutes"]];
const MAX_NODES = 30;

/** Starts the view. Returns the function that shows it. */
export function startFaults() {
  const parent = document.getElementById("faults-content");
  const badge = document.getElementById("fault-count");
  followFaults();
  const active = h("div", { class: "fault-list" });
  const events = h("ol", { class: "events" });
  const nodes = h("div");
  if (store.isTestbed) {
    parent.append(
      h("section", { class: "panel" }, h("div", { class: "panel-head" }, h("h2", null, "Active faults"), healAll()), active),
      h("section", { class: "panel" }, h("h2", null, "Inject a fault"), injectForm()),
      scenarioPanel(),
      h("section", { class: "panel" }, h("h2", null, "Nodes"), nodes),
    );
  } else if (snapshot) {
    parent.append(
      h("section", { class: "panel" }, h("h2", null, "Active faults"), active),
      h("section", { class: "panel" }, h("h2", null, "Nodes"), nodes),
    );
  } else {
    const reason = store.isOperator
      ? "Faults can only be injected into a cluster of skein up. This is the API of a node, so the page shows what happens."
      : "Only the operator's token of a cluster of skein up can inject faults.";
    parent.append(h("p", { class: "panel" }, reason));
  }
  parent.append(h("section", { class: "panel" }, h("h2", null, snapshot ? "What happened" : "What the cluster noticed"), events));

  const draw = () => {
    text(badge, store.faults.length);
    badge.hidden = store.faults.length === 0;
    const onMap = document.getElementById("map-faults");
    onMap.hidden = faultsBetweenApps().length === 0;
    drawFaults(onMap, faultsBetweenApps());
    if (!parent.offsetParent) return;
    drawFaults(active, store.faults);
    const rows = [...store.nodes.values()].slice(0, MAX_NODES);
    const content = JSON.stringify([rows, store.faults.map(({ id }) => id)]);
    if (nodes.dataset.content !== content) {
      const focused = nodes.contains(document.activeElement) && document.activeElement.dataset.key;
      nodes.dataset.content = content;
      nodes.replaceChildren(...rows.map(nodeRow));
      if (focused) nodes.querySelector(`[data-key="${focused}"]`)?.focus();
    }
    const create = ({ at, text, failed, trace }) =>
      h("li", { class: failed ? "failed" : null, title: `Trace ${trace}` }, h("time", null, clock(at)), failed ? `${text} (failed)` : text);
    list(events, store.events, (event) => event.id, create, () => {});
    events.dataset.empty = store.events.length > 0 ? "" : "Nothing.";
  };
  watch((names) => ["faults", "nodes", "events"].some((name) => names.has(name)) && draw());
  return (isShown) => isShown && draw();
}

function healAll() {
  const button = h("button", { type: "button", click: () => heal(store.faults) }, "Heal all");
  watch((names) => names.has("faults") && (button.disabled = store.faults.length === 0));
  button.disabled = true;
  return button;
}

function drawFaults(parent, faults) {
  const advice = snapshot ? "" : " Click a link on the map to cut it, or inject a fault.";
  parent.dataset.empty = faults.length === 0 ? `None.${advice}` : "";
  const create = (fault) =>
    h(
      "p",
      null,
      h("span", null, h("b", null, describe(fault)), " ", h("code", null, fault.text), " ", h("span", { class: "hint" })),
      !snapshot && h("button", { type: "button", click: () => heal([fault]) }, "Heal"),
    );
  list(parent, faults, (fault) => fault.id, create, (row, fault) => {
    text(row.querySelector(".hint"), fault.heals_in_ms === null ? "" : `heals in ${duration(fault.heals_in_ms)}`);
  });
}

/** Choices that write a fault between two apps into `field`. */
function betweenApps(field) {
  const from = h("select", { name: "from", "aria-label": "App" });
  const to = h("select", { name: "to", "aria-label": "What it calls" });
  const effect = h("select", { name: "effect", "aria-label": "Effect" });
  fillSelect(effect, [["", "choose an effect"], ...BETWEEN_APPS]);
  const change = () => {
    if (effect.value) field.value = effect.value.replace("A B", `${from.value} ${to.value}`);
  };
  const update = () => {
    const words = new Set(["everyone", "leader", "outside", "random", ...store.regions.keys(), ...[...store.nodes.values()].map(({ name }) => name)]);
    const apps = [...store.apps.keys()].sort().slice(0, 1_000).map((name) => [words.has(name) ? `${name}@all` : name, name]);
    fillSelect(from, apps.toReversed());
    fillSelect(to, [...apps, ["outside", "hosts outside"]]);
  };
  watch((names) => names.has("apps") && update());
  update();
  return h("p", { class: "examples between", change }, "Between", from, "and", to, effect);
}

/** A line in the words of `skein chaos inject`, with examples for this cluster. */
function injectForm() {
  const field = h("input", { name: "fault", placeholder: "partition iad lhr", "aria-label": "Fault", spellcheck: "false", required: true, autocomplete: "off" });
  const time = h("select", { "aria-label": "Duration" }, ...TIMES.map(([value, name]) => h("option", { value }, name)));
  const examples = h("p", { class: "examples" });
  const forms = h("ul", { class: "forms" });
  const form = h(
    "form",
    { class: "inject" },
    h("span", { class: "line" }, field, time, h("button", { type: "submit" }, "Inject")),
    examples,
    betweenApps(field),
    h("details", null, h("summary", null, "All faults"), forms),
  );
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (await inject(field.value.trim(), Number(time.value))) field.value = "";
  });
  const use = (fault) => () => {
    field.value = fault;
    field.focus();
  };
  const update = () => {
    const codes = [...store.regions].sort(([, a], [, b]) => a.longitude - b.longitude).map(([code]) => code);
    if (codes.length < 2) return;
    examples.replaceChildren(
      ...EXAMPLES.map(([name, fault]) => h("button", { type: "button", class: "quiet", click: use(fault(codes)) }, name)),
    );
  };
  watch((names) => names.has("regions") && update());
  update();
  get("/skein/v1/testbed/faults/forms")
    .then((all) => forms.replaceChildren(...all.map((line) => h("li", null, h("code", null, line)))))
    .catch(() => set(forms, "hidden", true));
  return form;
}
