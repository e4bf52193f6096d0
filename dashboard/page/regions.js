// The nodes and Machines of each region, below the map.

import { h, list, set, setStyle, text } from "./dom.js";
import { stateOf } from "./faultstate.js";
import { city, count, machineState, rate } from "./format.js";
import { recentTraffic, store, watch } from "./store.js";

/** Of larger regions, only so many nodes and Machines are listed; those with a problem or with load come first. */
const MAX_NODES = 6;
const MAX_MACHINES = 8;
const SHOWN_DISK_PERCENT = 70;
const WARNING_DISK_PERCENT = 85;

/** Keeps the list of regions current while it is visible. */
export function startRegions(parent) {
  const names = ["regions", "nodes", "machines", "seconds", "faults"];
  watch((changes) => {
    if (parent.offsetParent && names.some((name) => changes.has(name))) draw(parent);
  });
}

function draw(parent) {
  const regions = [...store.regions].map(([code, region]) => ({ code, region, nodes: [], machines: [] }));
  const byCode = new Map(regions.map((region) => [region.code, region]));
  const byNode = new Map();
  for (const [number, node] of store.nodes) {
    const region = byCode.get(node.region);
    region?.nodes.push({ number, ...node });
    byNode.set(Number(number), region);
  }
  for (const [id, machine] of store.machines) {
    byNode.get(machine.node)?.machines.push({ id, ...machine, load: store.inFlight[id] ?? 0 });
  }
  regions.sort((a, b) => a.region.longitude - b.region.longitude);
  list(parent, regions, (row) => row.code, createRegion, updateRegion);
}

function createRegion({ code, region }) {
  return h(
    "article",
    { class: "panel region-card", "aria-label": region.name },
    h("h3", null, city(region), " ", h("small", null, code)),
    h("div", { class: "nodes" }),
    h("div", { class: "machines" }),
    h("p", { class: "hint" }),
  );
}

function updateRegion(card, { nodes, machines }) {
  const [, nodeList, machineList, more] = card.children;
  const isBad = (node) => stateOf(node).kind !== "ok";
  nodes.sort((a, b) => isBad(b) - isBad(a) || a.name.localeCompare(b.name, "en", { numeric: true }));
  list(nodeList, nodes.slice(0, MAX_NODES), (node) => node.number, createNode, updateNode);
  const weight = (machine) => (machineState(machine).kind === "bad" ? 1e9 : machine.load);
  machines.sort((a, b) => weight(b) - weight(a) || (a.app ?? "").localeCompare(b.app ?? "") || a.id.localeCompare(b.id));
  list(machineList, machines.slice(0, MAX_MACHINES), (machine) => machine.id, createMachine, updateMachine);
  const hidden = [
    nodes.length > MAX_NODES && count(nodes.length - MAX_NODES, "node"),
    machines.length > MAX_MACHINES && count(machines.length - MAX_MACHINES, "Machine"),
  ].filter(Boolean);
  text(more, hidden.length > 0 ? `and ${hidden.join(" and ")} more` : machines.length === 0 ? "no Machines" : "");
}

const createNode = () =>
  h("div", null, h("p", { class: "node" }, h("span", { class: "state" }), h("span", { class: "figure" })), h("p", { class: "hint clients" }), h("p", { class: "clients" }, h("span")));

function updateNode({ children: [row, clients, disk] }, node) {
  const used = node.disk?.used_percent ?? 0;
  disk.hidden = used < SHOWN_DISK_PERCENT;
  set(disk.firstChild, "class", used < WARNING_DISK_PERCENT ? "hint" : "state warn");
  text(disk.firstChild, disk.hidden ? "" : `disk ${used} % full`);
  text(clients, node.clients ?? "");
  clients.hidden = !node.clients;
  const state = stateOf(node);
  set(row.firstChild, "class", `state ${state.kind}`);
  text(row.firstChild, state.kind === "ok" ? node.name : `${node.name} ${state.text}`);
  const { requests } = recentTraffic((second) => second.nodes[node.number]);
  text(row.lastChild, store.isOperator ? `${rate(requests)}/s` : "");
}

/** A Machine with its state, and its requests in flight as a bar up to the hard limit, with a mark at the soft limit. */
function createMachine(machine) {
  return h(
    "a",
    { class: "machine", href: machine.app ? `#/apps/${encodeURIComponent(machine.app)}` : null },
    h("span", { class: "state" }),
    h("span", { class: "load" }, h("span", { class: "bar" }, h("i"), h("b")), h("span", { class: "figure" })),
  );
}

function updateMachine(row, machine) {
  const state = machineState(machine);
  const [label, load] = row.children;
  set(label, "class", `state ${state.kind}`);
  text(label, state.kind === "ok" ? machine.app : `${machine.app ?? "deleted app"} ${state.text}`);
  row.title = `Machine ${machine.id}: ${state.text}`;
  updateLoad(load, machine);
}

/** Shows the requests in flight against the limits. */
export function updateLoad(element, { load, soft_limit: soft, hard_limit: hard }) {
  element.hidden = soft === null;
  if (soft === null) return;
  const most = Math.max(hard ?? soft * 1.5, load);
  const [bar, figure] = element.children;
  setStyle(bar.firstChild, { width: `${(100 * load) / most}%` });
  setStyle(bar.lastChild, { left: `${(100 * soft) / most}%` });
  set(element, "class", `load${hard !== null && load >= hard ? " full" : load >= soft ? " busy" : ""}`);
  text(figure, `${load} in flight, limit ${soft}${hard === null ? "" : `/${hard}`}`);
  element.title = `${load} requests in flight, soft limit ${soft}, ${hard === null ? "no hard limit" : `hard limit ${hard}`}`;
}
