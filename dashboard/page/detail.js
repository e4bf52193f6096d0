// A selected request: where its time went, beside the decisions of its edge in words.

import { get, segment } from "./api.js";
import { h } from "./dom.js";
import { city, duration, resultClass } from "./format.js";
import { snapshot } from "./recorded.js";
import { store, watch } from "./store.js";
import { waterfall } from "./waterfall.js";

/** How long to wait for the end of a request, and for its spans, which the nodes send with a delay. */
const RECORD_MS = 5_000;
const TRACE_MS = 3_000;

/** Returns a function that shows the request with an id in `parent`, or nothing for an empty id. */
export function showDetail(parent, map) {
  let shown = "";
  let pending = new AbortController();

  // The summary, with the route of the request, may arrive after its record.
  const select = () => map.select(store.requests.find((request) => request.id === shown) ?? null);
  watch((names) => shown && names.has("requests") && select());

  return async (id) => {
    if (id === shown) return;
    shown = id;
    pending.abort();
    pending = new AbortController();
    const { signal } = pending;
    select();
    parent.replaceChildren();
    if (!id) return;
    const panel = h("section", { class: "panel detail", "aria-live": "polite", "aria-label": "The selected request" });
    panel.append(h("p", { class: "empty" }, "Looking up the request…"));
    parent.append(panel);
    try {
      const record = await get(`/skein/v1/explain/${segment(id)}?wait_ms=${RECORD_MS}`, signal);
      panel.replaceChildren(...content(record));
      panel.scrollIntoView({ block: "nearest" });
      if (!(store.isTestbed || snapshot) || !record.trace_id) return;
      const trace = await get(`/skein/v1/testbed/traces/${segment(id)}?wait_ms=${TRACE_MS}`, signal).catch(() => null);
      if (trace && !signal.aborted) panel.querySelector(".waterfall").replaceWith(waterfall(record, trace));
    } catch (error) {
      if (!signal.aborted) panel.replaceChildren(close(), h("p", { class: "error" }, error.message));
    }
  };
}

const close = () => h("a", { class: "close", href: location.hash.split("/").slice(0, 2).join("/"), "aria-label": "Close" }, "✕");

function content(record) {
  const { ended } = record;
  const region = store.regions.get(record.request_id.split("-")[1]);
  const kind = resultClass({ status: ended.status });
  // The text begins with two lines about the request, which are the heading here.
  const [, , ...steps] = record.lines.filter((line) => !line.startsWith("cause: "));
  const parts = [
    close(),
    h(
      "h2",
      null,
      h("span", { class: `status ${kind}` }, ended.status ?? "gone"),
      ` ${record.method} ${record.path}`,
      h("small", null, ` from ${city(region) || "a client"} in ${duration(ended.took_us / 1000)}`),
    ),
    h(
      "div",
      { class: "detail-grid" },
      h("div", null, h("h3", null, "Where the time went"), waterfall(record, null)),
      h("div", null, h("h3", null, "Why it went there"), words(steps), causes(record.causes ?? [])),
    ),
    !snapshot && h("p", { class: "hint" }, "In a terminal: ", h("code", null, `skein explain ${record.request_id}`)),
  ];
  return parts.filter(Boolean);
}

/** The events that have delayed or failed the request. */
function causes(links) {
  const item = ({ text, trace_id: trace }) => h("li", null, named(text), h("p", null, h("code", null, snapshot ? trace : `skein trace ${trace}`)));
  return links.length > 0 && h("div", null, h("h3", null, "What caused it"), h("ul", { class: "words causes" }, ...links.map(item)));
}

/** The numbered steps of `skein explain` as a list. Lines without a number belong to the step above. */
function words(lines) {
  const steps = h("ol", { class: "words" });
  for (const line of lines) {
    const step = /^\s*\d+\. (.*)$/.exec(line);
    if (step) steps.append(h("li", null, named(step[1])));
    else steps.lastElementChild?.append(h("p", null, named(line.trim())));
  }
  return steps;
}

/** Replaces the numbers of nodes with their names. */
const named = (line) => line.replace(/\bnode (\d+)\b/g, (number, id) => store.nodes.get(id)?.name ?? number);
