// Says why a Machine was started or stopped. Gossip has only its state, so the cause is read from its events.

import { get, segment } from "./api.js";
import { store, update, watch } from "./store.js";

/** The states whose cause is looked up. */
const STATES = ["stopped", "suspended", "started"];

/** Who has caused an event of a Machine, as the end of a sentence; an empty text for the node itself. */
export function causeOf({ source, type, status }) {
  if (source === "user") return " (by the API)";
  if (source !== "proxy") return "";
  return type === "start" || status.startsWith("start") ? " (autostart, for a request)" : " (autostop, because it was idle)";
}

/** Adds the cause to the events of the page that autostop and autostart have caused. */
export function followCauses() {
  const asked = new WeakSet();
  watch((names) => {
    if (!names.has("events")) return;
    for (const event of store.events.filter((event) => STATES.includes(event.machine?.state) && !asked.has(event))) {
      asked.add(event);
      addCause(event);
    }
  });
}

async function addCause(event) {
  const { id, app } = event.machine;
  // Without an answer, the event stays without a cause.
  const machine = app && (await get(`/v1/apps/${segment(app)}/machines/${segment(id)}`).catch(() => null));
  const verb = { stopped: "stop", suspended: "suspend", started: "start" }[event.machine.state];
  const order = machine?.events?.slice(0, 3).find(({ source, status }) => source !== "flyd" && status.startsWith(verb));
  if (order?.source !== "proxy") return;
  const explained = { ...event, id: Symbol(event.text), text: `${event.text}${causeOf(order)}`, machine: null };
  update({ events: store.events.map((other) => (other === event ? explained : other)) });
}
