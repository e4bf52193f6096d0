// Texts for numbers, times and states.

/** A duration: `4.2 ms`, `312 ms`, `1.5 s`. */
export function duration(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 10) return `${Math.round(ms * 10) / 10} ms`;
  if (ms < 999.5) return `${Math.round(ms)} ms`;
  if (ms < 10_000) return `${Math.round(ms / 10) / 100} s`;
  return `${Math.round(ms / 100) / 10} s`;
}

/** A number per second: `0.4`, `12`, `9,800`. */
export function rate(number) {
  if (number > 0 && number < 10) return String(Math.round(number * 10) / 10);
  return Math.round(number).toLocaleString("en");
}

/** A number with its noun: `1 node`, `3 nodes`. */
export function count(number, noun) {
  return `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
}

/** The time of day of a moment, which is in milliseconds since 1970. */
export function clock(ms) {
  return new Date(ms).toLocaleTimeString("en-GB");
}

const ULID_DIGITS = "0123456789ABCDEFGHJKMNPQRSTVWXYZ";

/** The time of a request in milliseconds since 1970: its id is a ULID, which begins with the time. */
export function requestTime(id) {
  return [...id.slice(0, 10)].reduce((ms, digit) => ms * 32 + ULID_DIGITS.indexOf(digit), 0);
}

/** The city of a region, without the country. */
export function city(region) {
  return region ? region.name.split(",")[0] : "";
}

/** The class of a result, for its colour and its sign: `ok`, `warn` or `bad`. */
export function resultClass(request) {
  if (request.status === null || request.status >= 500) return "bad";
  return request.status >= 400 ? "warn" : "ok";
}

/** The state of a Machine in words, with its class. */
export function machineState(machine) {
  if (machine.cordoned) return { text: "cordoned", kind: "warn" };
  if (machine.state === "started") {
    return machine.healthy ? { text: "started", kind: "ok" } : { text: "checks fail", kind: "bad" };
  }
  const isResting = machine.state === "stopped" || machine.state === "suspended";
  return { text: machine.state, kind: isResting ? "off" : "warn" };
}

/** The state of a node in words, with its class. */
export function nodeState(node) {
  if (!node.alive) return { text: "dead", kind: "bad" };
  if (node.silent) return { text: "does not answer", kind: "bad" };
  if (node.trouble) return { text: "out of date", kind: "warn" };
  if (node.draining) return { text: "draining", kind: "warn" };
  return { text: "alive", kind: "ok" };
}
