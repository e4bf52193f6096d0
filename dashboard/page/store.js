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
const MAX_EVENTS = 100;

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
  /** What happened to nodes and Machines, and changes of the injected faults, the newest first. */
  events: [],
};

const watchers = new Set();
let changes = new Set();

/** Calls `watcher` with the names of the changed members, at most once per drawn frame. Returns a function that ends this. */
export function watch(watcher) {
  watchers.add(watcher);
  return () => watchers.delete(watcher);
}

/** Reports that members of the store have changed. */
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

/** Sets members and reports those that differ. */
export function update(members) {
  const different = Object.keys(members).filter((name) => store[name] !== members[name]);
  Object.assign(store, members);
  if (different.length > 0) changed(...different);
}

const TABLES = ["regions", "nodes", "apps", "machines", "links"];

/** Applies a message of the stream. Returns the requests that are new. */
export function apply(message, isFirst) {
  // A table can be known and empty, as that of the apps in a new cluster.
  const isKnown = !isFirst || TABLES.some((table) => store[table].size > 0);
  for (const table of TABLES) {
    const rows = message[table] ?? {};
    const earlier = store[table];
    if (isFirst) store[table] = new Map();
    // After an interruption, the differences to the last known state are events, too.
    if (isFirst && isKnown) {
      for (const [key, row] of earlier) if (!rows[key]) noteEvent(table, key, row, null, message.at_ms);
    }
    for (const [key, row] of Object.entries(rows)) {
      if (isKnown) noteEvent(table, key, earlier.get(key), row, message.at_ms);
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

/** Keeps changes that a person would want to know of. */
function noteEvent(table, key, before, now, at) {
  let text = null;
  let more = {};
  if (table === "apps" && now?.release && now.release !== before?.release) {
    text = `Release v${now.release} of ${key}`;
    more = { mark: "deploy" };
  } else if (table === "nodes") {
    const name = (now ?? before)?.name;
    if (!before) text = `${name} joined the cluster`;
    else if (!now) text = `${name} was removed from the cluster`;
    else if (before.alive !== now.alive) text = now.alive ? `${name} is back` : `${name} is dead`;
    else if (before.silent !== now.silent) text = now.silent ? `${name} does not answer` : `${name} answers again`;
    else if (before.draining !== now.draining) text = now.draining ? `${name} drains` : `${name} takes requests again`;
    else if (before.clients !== now.clients && now.clients) text = `${name} is ${now.clients}`;
    else if (!before.leader && now.leader) text = `${name} leads the registry`;
  } else if (table === "machines" && before && now) {
    const machine = `Machine ${key} of ${now.app ?? "a deleted app"}`;
    if (before.state !== now.state) {
      text = `${machine}: ${before.state} → ${now.state}`;
      more = { machine: { id: key, app: now.app, state: now.state } };
    } else if (before.healthy !== now.healthy) text = `${machine}: its checks ${now.healthy ? "pass again" : "fail"}`;
    else if (before.cordoned !== now.cordoned) text = `${machine}: ${now.cordoned ? "cordoned" : "uncordoned"}`;
  }
  if (text !== null) addEvent(text, at, more);
}

/** Adds an event to the list. With `more.mark`, the chart shows it too: as a `fault`, as `healed` or as a `deploy`. */
export function addEvent(text, at = Date.now(), more = {}) {
  store.events = [{ text, at, id: Symbol(text), seen: Date.now(), ...more }, ...store.events].slice(0, MAX_EVENTS);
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
