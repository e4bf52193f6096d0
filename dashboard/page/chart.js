// The requests, errors and response times of the last minutes, with marks for faults and deploys.

import { h, s, set } from "./dom.js";
import { clock, duration, rate } from "./format.js";
import { HISTORY_MS, store, watch } from "./store.js";

const HEIGHT = 168;
/** The room for the scales, and the top and bottom of both plots. */
const LEFT = 58;
const TRAFFIC = [22, 84];
const LATENCY = [102, 150];
/** The shortest time that is shown. */
const MIN_SPAN_MS = 30_000;
/** A longer time without data leaves a gap. */
const GAP_MS = 3_500;
const SIGNS = { fault: "✕", healed: "✓", deploy: "▲" };

/** Keeps the chart in `panel` current while it is visible. */
export function startChart(panel) {
  const svg = s("svg", { class: "chart", role: "img", "aria-label": "Requests, errors and response times of the last minutes" });
  const key = (kind, words) => h("span", { class: `key ${kind}` }, words);
  const keys = [key("requests", "requests/s"), key("errors", "errors/s"), key("median", "median time"), key("slow", "95 % within")];
  const marks = Object.entries(SIGNS).map(([kind, sign]) => h("span", { class: `mark ${kind}` }, `${sign} ${kind}`));
  panel.append(h("div", { class: "panel-head" }, h("h2", null, "The last minutes"), h("p", { class: "hint keys" }, keys, marks)), svg);
  panel.hidden = false;
  watch((names) => panel.offsetParent && (names.has("seconds") || names.has("events")) && draw(svg));
}

function draw(svg) {
  const { width } = svg.getBoundingClientRect();
  const now = Date.now();
  const span = Math.min(HISTORY_MS, Math.max(MIN_SPAN_MS, now - (store.history[0]?.at ?? now)));
  const x = (at) => LEFT + (width - LEFT - 8) * (1 - (now - at) / span);
  const label = (left, top, words, anchor = "end") => s("text", { x: left, y: top, "text-anchor": anchor }, words);
  const plot = ([top, bottom], format, series) => {
    const most = Math.max(1, ...store.history.flatMap((row) => Object.values(series).map((value) => value(row) ?? 0)));
    const y = (value) => bottom - ((bottom - top) * value) / most;
    return [
      ...[top, bottom].map((at) => s("line", { class: "grid", x1: LEFT, x2: width - 8, y1: at, y2: at })),
      label(LEFT - 8, top + 4, format(most)),
      label(LEFT - 8, bottom + 4, "0"),
      ...Object.entries(series).map(([kind, value]) => s("path", { class: kind, d: line(value, x, y) })),
    ];
  };
  const perSecond = (name) => (row) => (1_000 * row[name]) / Math.max(row.period, 1);
  const marks = store.events.filter(({ mark, seen }) => mark && seen > now - span).map(({ mark, seen, text }) =>
    s(
      "g",
      { class: `mark ${mark}` },
      s("title", null, `${clock(seen)} ${text}`),
      s("line", { x1: x(seen), x2: x(seen), y1: 16, y2: LATENCY[1] }),
      label(x(seen), 12, SIGNS[mark], "middle"),
    ),
  );
  set(svg, "height", HEIGHT);
  svg.replaceChildren(
    ...plot(TRAFFIC, (most) => `${rate(most)}/s`, { errors: (row) => perSecond("errors")(row) || null, requests: perSecond("requests") }),
    ...plot(LATENCY, duration, { slow: (row) => row.p95_ms, median: (row) => row.p50_ms }),
    ...marks,
    label(LEFT, HEIGHT - 3, clock(now - span), "start"),
    label(width - 8, HEIGHT - 3, clock(now)),
  );
}

/** The path through the values. A single value is a dot. */
function line(value, x, y) {
  let last = -Infinity;
  return store.history
    .map((row) => {
      const number = value(row) ?? null;
      const point = number !== null && `${x(row.at).toFixed(1)} ${y(number).toFixed(1)}`;
      const step = !point ? "" : row.at - last > GAP_MS ? `M${point}h0.1` : `L${point}`;
      last = point ? row.at : -Infinity;
      return step;
    })
    .join("");
}
