// The injected faults: reads them, adds them and heals them.

import { call, get, segment } from "./api.js";
import { nodeState } from "./format.js";
import { attempt, say } from "./message.js";
import { store, update, watch } from "./store.js";

const INTERVAL_MS = 2_000;
const APP_EFFECTS = {
  partition: "nothing passes",
  latency: "packets are delayed",
  loss: "packets are lost",
  duplicate: "packets arrive twice",
  reorder: "packets overtake others",
  rate: "the bandwidth is limited",
  reset: "the connections were reset",
  keep_resetting: "connections are reset",
  refuse: "new connections are refused",
};
/** The id of the fault that the last message was about. */
let announced = null;

/** Keeps `store.faults` current while the page is visible. Other people can inject and heal faults, too. */
export function followFaults() {
  if (!store.isTestbed) return;
  let newest = null;
  watch((names) => {
    const change = names.has("events") && store.events.find(({ kind }) => kind.startsWith("fault"));
    if (!change || change.id === newest) return;
    newest = change.id;
    readFaults().catch(() => {});
  });
  // The time until a fault heals runs on, and the events come from the nodes, of which none may be left.
  const next = async () => {
    if (!document.hidden) await readFaults().catch(() => {});
    setTimeout(next, INTERVAL_MS);
  };
  next();
}

async function readFaults() {
  const faults = await get("/skein/v1/testbed/faults");
  const healed = store.faults.find(({ id }) => id === announced && !faults.some((fault) => fault.id === id));
  if (healed) say(`Healed: ${healed.text}.`);
  if (JSON.stringify(faults) !== JSON.stringify(store.faults)) update({ faults });
}

/** Injects a fault, in the words of `skein chaos inject`. Returns whether it was injected. */
export async function inject(fault, forMs) {
  const body = { fault, for_ms: forMs || undefined };
  const injected = await attempt(() => call("POST", "/skein/v1/testbed/faults", { body }));
  if (!injected) return false;
  const undo = injected.active && { name: "Heal", run: () => heal([injected]) };
  announced = injected.id;
  say(`${describe(injected)}.${injected.warning ? ` This may have no effect: ${injected.warning}.` : ""}`, undo);
  await readFaults().catch(() => {});
  return true;
}

/** Heals faults. */
export async function heal(faults) {
  for (const { id } of faults) await attempt(() => call("DELETE", `/skein/v1/testbed/faults/${segment(id)}`));
  await readFaults().catch(() => {});
}

/** The faults of a node. One fault can have several nodes. */
export function faultsOfNode({ name }) {
  return store.faults.filter(({ fault }) => fault.node?.split(",").includes(name));
}

/** The faults that act between the Machines of apps. */
export function faultsBetweenApps() {
  return store.faults.filter(({ fault }) => ["app_link", "connections"].includes(fault.kind));
}

/** The state of a node in words. What `skein up` did to its process is known before the other nodes notice it. */
export function stateOf(node) {
  const kinds = faultsOfNode(node).map(({ fault }) => fault.kind);
  if (kinds.includes("kill")) return { text: "killed", kind: "bad" };
  if (kinds.includes("pause")) return { text: "paused", kind: "bad" };
  return nodeState(node);
}

/** A fault in words. */
export function describe({ text, fault }) {
  if (fault.kind === "kill") return `${fault.node} is killed`;
  if (fault.kind === "pause") return `${fault.node} is paused`;
  if (fault.kind === "drain") return `${fault.node} drains`;
  if (fault.kind === "restart") return `${fault.node} was restarted`;
  if (fault.kind === "restore") return `${fault.node} was restarted with an older registry`;
  if (fault.kind === "clone") return `A copy of ${fault.node} was started and has ended`;
  if (fault.kind === "link" && fault.link === "partition") {
    return `The link ${fault.from} – ${fault.to} is cut${fault.one_way ? " in one direction" : ""}`;
  }
  const effect = fault.kind === "app_link" ? APP_EFFECTS[fault.link] : fault.kind === "connections" && APP_EFFECTS[fault.effect];
  if (effect) return `${fault.from} ${fault.one_way ? "→" : "↔"} ${fault.to}: ${effect}`;
  return `Injected: ${text}`;
}

/** The faults of the link between two regions. */
export function faultsOf(a, b) {
  const covers = (place, region, other) =>
    place.split(",").some((word) => word === region || nodeRegion(word) === region || (word === "everyone" && region !== other));
  const connects = ({ from, to }, x, y) => covers(from, x, y) && covers(to, y, x);
  const links = store.faults.filter(({ fault }) => fault.kind === "link");
  return links.filter(({ fault }) => connects(fault, a, b) || connects(fault, b, a));
}

function nodeRegion(name) {
  for (const node of store.nodes.values()) if (node.name === name) return node.region;
  return null;
}
