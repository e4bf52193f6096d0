// The menu of a region on the map: its nodes, with what can be done to them.

import { h } from "./dom.js";
import { faultsOfNode, heal, inject, stateOf } from "./faultstate.js";
import { city, count } from "./format.js";
import { store, watch } from "./store.js";

const ACTIONS = [
  ["kill", "Kill", "Ends the process at once, with SIGKILL"],
  ["pause", "Pause", "The node stands still and answers nobody"],
  ["drain", "Drain", "The node finishes its requests and gets no new ones"],
  ["restart", "Restart", "Drains the node and starts it again"],
];
/** Regions with more nodes show only the first ones here. */
const MAX_NODES = 12;

let close = () => {};

/** Opens the menu at a point of the map. `opener` gets the focus back. */
export function openNodeMenu(code, parent, point, opener) {
  close();
  const content = h("div");
  const menu = h("div", { class: "menu", role: "dialog", tabindex: -1, "aria-label": `Nodes in ${city(store.regions.get(code))}` }, content);
  const fill = () => {
    const focused = content.contains(document.activeElement) ? document.activeElement.dataset.key : null;
    content.replaceChildren(...rows(code));
    if (focused) content.querySelector(`[data-key="${focused}"]`)?.focus();
  };
  fill();
  parent.append(menu);
  const left = Math.min(Math.max(8, point.x - menu.offsetWidth / 2), parent.clientWidth - menu.offsetWidth - 8);
  const below = point.y + 54;
  const top = below + menu.offsetHeight < parent.clientHeight ? below : Math.max(8, point.y - 24 - menu.offsetHeight);
  menu.style.left = `${left}px`;
  menu.style.top = `${top}px`;
  // Not the first button: a second press of the key that opened the menu would stop a node.
  menu.focus();

  const outside = (event) => {
    if (!menu.contains(event.target) && !opener.contains(event.target)) close();
  };
  const escape = (event) => event.key === "Escape" && close();
  const unwatch = watch((names) => (names.has("nodes") || names.has("faults")) && fill());
  let isOpen = true;
  close = () => {
    if (!isOpen) return;
    isOpen = false;
    unwatch();
    const hadFocus = menu.contains(document.activeElement);
    menu.remove();
    document.removeEventListener("pointerdown", outside);
    document.removeEventListener("keydown", escape);
    if (hadFocus) opener.focus();
  };
  document.addEventListener("pointerdown", outside);
  document.addEventListener("keydown", escape);
}

function rows(code) {
  const nodes = [...store.nodes.values()].filter((node) => node.region === code);
  const region = store.regions.get(code);
  const more = nodes.length - MAX_NODES;
  return [
    h("h3", null, region?.name ?? code),
    ...nodes.slice(0, MAX_NODES).map(nodeRow),
    more > 0 && h("p", { class: "hint" }, `and ${count(more, "node")} more`),
  ].filter(Boolean);
}

/** A node with its state and buttons. A fault can be healed instead. */
export function nodeRow(node) {
  const state = stateOf(node);
  const faults = faultsOfNode(node);
  const healing = h("button", { type: "button", "data-key": `${node.name} heal`, click: () => heal(faults) }, "Heal");
  const breaking = ACTIONS.map(([action, name, title]) =>
    h(
      "button",
      { type: "button", class: "quiet", title, "data-key": `${node.name} ${action}`, click: () => inject(`${action} ${node.name}`) },
      name,
    ),
  );
  return h(
    "div",
    { class: "node-row" },
    h("span", { class: `state ${state.kind}` }, h("b", null, node.name), ` ${state.text}`),
    store.isTestbed && h("span", { class: "actions" }, faults.length > 0 ? healing : breaking),
  );
}
