// Shows a snapshot: fills the store once from the recorded responses.

import { recorded, snapshot } from "./recorded.js";
import { apply, update } from "./store.js";

/** The maximum number of missing parts that are named. */
const MAX_NAMED = 3;

/** Fills the store. */
export function showSnapshot() {
  const state = recorded("/skein/v1/events");
  apply(state, true);
  apply({ at_ms: state.at_ms, requests: recorded("/skein/v1/requests") }, false);
  update({ connection: "snapshot", faults: recorded("/skein/v1/testbed/faults") ?? [] });
}

/** When the snapshot was taken, with the time zone of the reader. */
export function snapshotTime() {
  return new Date(snapshot.taken_ms).toLocaleString("en-GB", { dateStyle: "long", timeStyle: "long" });
}

/** Names the parts that could not be read; an empty text if the snapshot is complete. */
export function missingParts() {
  const missing = snapshot.missing ?? [];
  if (missing.length === 0) return "";
  const more = missing.length > MAX_NAMED ? ` and ${missing.length - MAX_NAMED} more` : "";
  return `This snapshot is incomplete: the cluster did not return ${missing.slice(0, MAX_NAMED).join(", ")}${more}.`;
}
