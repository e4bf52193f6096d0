// Where the time of a request went, as bars on a common time line.

import { h, setStyle } from "./dom.js";
import { duration } from "./format.js";
import { store } from "./store.js";

/** The maximum number of rows; the others are counted. */
const MAX_ROWS = 40;

/** Draws the spans of a trace, or the steps of the record if the request was not traced. */
export function waterfall(record, trace) {
  // Of a request that was not sampled, the trace has only the outline.
  const isComplete = trace?.spans.every((span) => !span.attributes["skein.request.unsampled"]);
  const rows = isComplete ? spanRows(trace, record) : stepRows(record);
  const end = Math.max(...rows.map((row) => row.end), 1);
  const shown = rows.slice(0, MAX_ROWS);
  return h(
    "div",
    { class: "waterfall", role: "list" },
    ...shown.map((row) => bar(row, end)),
    rows.length > MAX_ROWS && h("p", { class: "hint" }, `and ${rows.length - MAX_ROWS} more`),
  );
}

function bar({ where, what, start, end, depth = 0, kind = "" }, total) {
  const length = h("i", { class: kind });
  setStyle(length, { left: `${(100 * start) / total}%`, width: `${(100 * (end - start)) / total}%` });
  const label = h("span", { class: "label" }, h("b", null, where), ` ${what}`);
  setStyle(label, { "padding-left": `${Math.min(depth, 6) * 10}px` });
  const took = duration((end - start) / 1000);
  return h("div", { role: "listitem", title: `${where} ${what}: ${took}` }, label, h("span", { class: "track" }, length), h("span", { class: "took" }, took));
}

/** The steps of a record. Times are microseconds since the head of the request. */
function stepRows(record) {
  const rows = [{ where: record.edge ?? "", what: "the whole request", start: 0, end: record.ended.took_us, kind: "edge" }];
  const nodeName = (node) => store.nodes.get(String(node))?.name ?? `node ${node}`;
  let attempt = null;
  const endAttempt = (end, result) => {
    if (attempt) rows.push({ ...attempt, end, what: `${attempt.what}${result}`, depth: 1 });
    attempt = null;
  };
  for (const step of record.steps) {
    if (step.step === "decided") {
      const chosen = step.machines.find((machine) => machine.verdict === "chosen");
      attempt = chosen ? { where: nodeName(chosen.node), what: "Machine", start: step.at_us, kind: "machine" } : null;
    } else if (step.step === "relayed" && attempt) {
      attempt.what = `Machine, through ${nodeName(step.via)}`;
    } else if (step.step === "queued") {
      const earlier = step.start ? rows.findIndex((row) => row.what === waitText(step)) : -1;
      // Attempts at a Machine that does not listen yet are a part of its start.
      const isSameStart = earlier > 0 && rows.slice(earlier + 1).every((row) => row.what.endsWith("(failed)"));
      const start = isSameStart ? rows.splice(earlier)[0].start : step.at_us - step.took_us;
      rows.push({ where: "", what: waitText(step), start, end: step.at_us, depth: 1, kind: "wait" });
    } else if (step.step === "failed") endAttempt(step.at_us, " (failed)");
    else if (step.step === "replayed") endAttempt(step.at_us, " asks for a replay");
  }
  endAttempt(record.ended.took_us, "");
  return rows;
}

const waitText = (step) => (step?.start && !step.start.or_room ? "Machine starts" : step?.start ? "waits for room or a start" : "waits for room");

/** Joins the spans of one wait, during which an edge keeps looking for a Machine, into the first of them. */
function joinWaits(siblings) {
  const joined = [];
  for (const span of siblings) {
    const isWaiting = !span.sent_by && (span.name === "queue" || (span.name === "route" && span.attributes["skein.route.candidates"] === 0));
    // A Machine that was chosen, but did not listen yet, does not end the wait.
    while (isWaiting && joined.at(-1)?.name === "route" && !joined.at(-1).isWaiting) joined.pop();
    const last = joined.at(-1);
    if (isWaiting && last?.isWaiting) {
      Object.assign(last, { end_unix_ns: Math.max(last.end_unix_ns, span.end_unix_ns), name: "queue", error: null });
    } else joined.push({ ...span, isWaiting });
  }
  return joined;
}

function spanRows({ spans }, record) {
  const waits = record.steps.filter((step) => step.step === "queued");
  const first = Math.min(...spans.map((span) => span.start_unix_ns));
  const known = new Set(spans.map((span) => span.span_id));
  const children = new Map();
  for (const span of spans) {
    const parent = known.has(span.parent_span_id) ? span.parent_span_id : null;
    children.set(parent, [...(children.get(parent) ?? []), span]);
  }
  const rows = [];
  const add = (parent, depth) => {
    const siblings = joinWaits((children.get(parent) ?? []).sort((a, b) => a.start_unix_ns - b.start_unix_ns));
    for (const [index, span] of siblings.entries()) {
      rows.push({
        where: span.sent_by ? span.service : (span.instance ?? span.service),
        ...describe(span, isReplayed(siblings.slice(index + 1))),
        ...(span.isWaiting && { what: waitText(waits.length > 1 ? waits.shift() : waits[0]), kind: "wait" }),
        start: (span.start_unix_ns - first) / 1000,
        end: (span.end_unix_ns - first) / 1000,
        depth,
      });
      children.delete(parent);
      add(span.span_id, depth + 1);
    }
  };
  add(null, 0);
  return rows;
}

const isFault = (name) => name.startsWith("fault at ");

/** Whether the next attempt among these spans follows the instruction of the app to replay the request. */
function isReplayed(later) {
  const next = later.find((span) => !["route", "queue", "pause"].includes(span.name) && !isFault(span.name));
  return next !== undefined && "skein.replay.hop" in next.attributes;
}

/** A span in words. The names are those of the spans of an edge (`route`, `queue`, `pause`, `backhaul`), a fault or a method. */
function describe({ name, kind, parent_span_id: parent, attributes, error, sent_by: app }, replays) {
  const status = attributes["http.response.status_code"];
  const failed = error === null ? "" : " (failed)";
  const colored = (what, color) => ({ what: `${what}${failed}`, kind: failed ? "failed" : color });
  if (app) return colored(name, "app");
  if (isFault(name)) return colored(name, "wait");
  if (name === "route") return colored("chooses a Machine", "");
  if (name === "pause") return colored("waits to reach a Machine", "wait");
  if (name === "backhaul" && kind === "client") return colored(`sends it to ${attributes["skein.region"] ?? "another node"}`, "network");
  if (name === "backhaul") return colored("gets it from the edge", "edge");
  if (kind === "server" && attributes["skein.request.id"]) return colored("the whole request", "edge");
  if (replays) return colored("the app asks for a replay", "machine");
  if (attributes["skein.machine.id"]) return colored(`the app answers ${status ?? ""}`.trim(), "machine");
  return colored(parent ? name : `${name} of the client`, "");
}
