// What the page knows of the cluster. `stream.js` fills it, or `snapshot.js` in a snapshot, and `faultstate.js` adds
// the injected faults. The views read it.

import { requestTime } from "./format.js";

/** The maximum number of requests that are kept. */
const MAX_REQUESTS = 500;
/** The number of seconds of traffic that are kept. The page shows their sums. */
const MAX_SECONDS = 5;
/** How much of the traffic the chart shows. */
export const HISTORY_MS = 300_000;
/** The maximum number of events that are kept. */
const MAX_EVENTS = 300;

export const store = {
  /** `live`, `connecting` or `paused`; `snapshot` if the page is one. */
  connection: "connecting",
  /** Whether the token allows changes to the whole cluster, and whether `skein up` runs the cluster. */
  isOperator: false,
  isTestbed: false,
  cluster: "",
  regions: new Map(),
  nodes: new Map(),
  apps: new Map(),
  machines: new Map(),
  links: new Map(),
  /** The newest requests, the newest first. */
  requests: [],
  /** The traffic of the last seconds, the oldest first. */
  seconds: [],
  /** The traffic of the whole cluster in each second since the page was opened, the oldest first. */
  history: [],
  inFlight: {},
  /** The URLs of the apps that serve HTTP, by name. */
  urls: {},
  /** The injected faults. */
  faults: [],
  /** The events of the cluster, the newest first. */
  events: [],
};

const watchers = new Set();
let changes = new Set();

/** Calls `watcher` with the names of the changed fields, at most once per drawn frame. Returns a function that ends this. */
export function watch(watcher) {
  watchers.add(watcher);
  return () => watchers.delete(watcher);
}

/** Reports that fields of the store have changed. */
function changed(...names) {
  if (changes.size === 0) {
    requestAnimationFrame(() => {
      const names = changes;
      changes = new Set();
      watchers.forEach((watcher) => watcher(names));
    });
  }
  names.forEach((name) => changes.add(name));
}

/** Sets fields and reports those that differ. */
export function update(members) {
  const different = Object.keys(members).filter((name) => store[name] !== members[name]);
  Object.assign(store, members);
  if (different.length > 0) changed(...different);
}

const TABLES = ["regions", "nodes", "apps", "machines", "links"];

/** Applies a message of the stream. Returns the requests that are new. */
export function apply(message, isFirst) {
  for (const table of TABLES) {
    const rows = message[table] ?? {};
    if (isFirst) store[table] = new Map();
    for (const [key, row] of Object.entries(rows)) {
      if (row === null) store[table].delete(key);
      else store[table].set(key, row);
    }
    if (isFirst || Object.keys(rows).length > 0) changed(table);
  }
  if (message.traffic) {
    store.seconds.push(message.traffic);
    store.seconds.splice(0, store.seconds.length - MAX_SECONDS);
    const row = { at: Date.now(), period: message.traffic.period_ms, ...message.traffic.total };
    store.history = [...store.history.filter(({ at }) => at > row.at - HISTORY_MS), row];
    store.inFlight = message.traffic.in_flight;
    changed("seconds");
  }
  addEvents(message.events ?? [], message.at_ms);
  return addRequests(message.requests ?? []);
}

function addRequests(requests) {
  const known = new Set(store.requests.map((request) => request.id));
  const added = requests.filter((request) => !known.has(request.id));
  if (added.length > 0) {
    added.forEach((request) => (request.at = requestTime(request.id)));
    store.requests = [...added, ...store.requests].sort((a, b) => b.at - a.at).slice(0, MAX_REQUESTS);
    changed("requests");
  }
  return added;
}

/** The kinds of events that the chart shows too. */
const MARKS = { fault_injection: "fault", fault: "healed", release: "deploy" };

/** `now` is the time of the message. The clock of the browser, which the chart uses, may differ from the cluster's. */
function addEvents(events, now) {
  const known = new Set(store.events.map(({ id }) => id));
  const added = events
    .filter(({ span_id: id }) => !known.has(id))
    .map(({ span_id: id, trace_id: trace, kind, at_ms: at, text, failed }) => ({ id, trace, kind, at, text, failed, mark: MARKS[kind], seen: Date.now() - (now - at) }));
  if (added.length === 0) return;
  store.events = [...added.reverse(), ...store.events].sort((a, b) => b.at - a.at).slice(0, MAX_EVENTS);
  changed("events");
}

/** The sums of the last seconds: requests and errors per second, and latencies. */
export function recentTraffic(select) {
  const time = store.seconds.reduce((sum, row) => sum + row.period_ms, 0) / 1000;
  const sum = { requests: 0, errors: 0, p50: null, p95: null };
  for (const row of store.seconds) {
    const traffic = select(row);
    if (!traffic) continue;
    sum.requests += traffic.requests;
    sum.errors += traffic.errors;
    sum.p50 = traffic.p50_ms ?? sum.p50;
    sum.p95 = traffic.p95_ms ?? sum.p95;
  }
  return time > 0 ? { ...sum, requests: sum.requests / time, errors: sum.errors / time } : sum;
}

/** The region of a node, which requests and hops name by its number. */
export function regionOf(node) {
  return store.nodes.get(String(node))?.region;
}
