// The lists of requests, their filters, and the selected request.

import { get } from "./api.js";
import { showDetail } from "./detail.js";
import { h, list, set, text } from "./dom.js";
import { city, clock, duration, requestTime, resultClass } from "./format.js";
import { snapshot } from "./recorded.js";
import { regionOf, store, watch } from "./store.js";

/** The maximum numbers of requests beside the map and in the view of all requests. */
const MAX_LATEST = 15;
const MAX_LISTED = 100;
/** With a filter, the records of all edges are searched again after this time. */
const SEARCH_MS = 1_500;

const element = (id) => document.getElementById(id);

/** Starts both lists. `map` shows the route of the selected request. */
export function startRequests(map) {
  const detail = { map: showDetail(element("map-detail"), map), requests: showDetail(element("requests-detail"), map) };
  const heads = { status: "Status", what: "Request", app: "App", route: "Route", code: "Error", time: "At", took: "Took" };
  for (const id of ["latest-heads", "all-heads"]) {
    element(id).append(h("div", { class: "request heads" }, Object.entries(heads).map(([kind, name]) => h("span", { class: kind === "status" ? null : kind }, name))));
  }
  const shown = { map: false, requests: false, id: "" };
  const filters = startFilters(element("filters"), () => search());
  let found = null;
  let timer;

  const drawLatest = () => fill(element("latest"), store.requests.slice(0, MAX_LATEST), "map", shown.id);
  const drawAll = () => {
    const requests = (found ?? store.requests).slice(0, MAX_LISTED);
    fill(element("all-requests"), requests, "requests", shown.id);
    const isSample = store.seconds.at(-1)?.total.requests > 60;
    const note = found
      ? `${requests.length === 0 ? "No" : "The newest"} requests that match, among those that ${snapshot ? "this snapshot has" : "the edges still remember"}.`
      : `The newest requests${isSample ? ", a sample: there are too many to list them all" : ""}.`;
    text(element("requests-note"), note);
  };
  const draw = () => {
    // The list stands still under the pointer, so that a row can be clicked.
    if (shown.map && !element("latest").matches(":hover")) drawLatest();
    if (shown.requests && !element("all-requests").matches(":hover")) drawAll();
  };
  for (const id of ["latest", "all-requests"]) element(id).addEventListener("pointerleave", draw);
  watch((names) => names.has("requests") && draw());

  async function search() {
    clearTimeout(timer);
    const query = filters.query();
    if (!query || !shown.requests) {
      found = null;
      return draw();
    }
    try {
      const requests = await get(`/skein/v1/requests?${query}`);
      if (query !== filters.query()) return undefined;
      found = requests.map((request) => ({ ...request, at: requestTime(request.id) }));
      filters.error("");
    } catch (error) {
      found = [];
      filters.error(error.message);
    }
    if (!document.hidden) draw();
    timer = setTimeout(search, SEARCH_MS);
    return undefined;
  }

  const show = (view) => (isShown, id) => {
    shown[view] = isShown;
    detail[view](isShown ? id : "");
    if (!isShown) return;
    shown.id = id;
    if (view === "requests") search();
    draw();
    element("latest").querySelectorAll("a").forEach(mark);
    element("all-requests").querySelectorAll("a").forEach(mark);
  };
  const mark = (row) => set(row, "aria-current", row.hash.endsWith(`/${shown.id}`) && shown.id ? "true" : null);
  return { showMap: show("map"), showRequests: show("requests") };
}

function fill(parent, requests, view, selected) {
  if (requests.length === 0 && !parent.firstElementChild?.matches("a")) {
    parent.rows = undefined;
    parent.replaceChildren(h("p", { class: "empty" }, "No requests yet."));
    return;
  }
  parent.querySelector(".empty")?.remove();
  const create = (request) => createRow(request, view);
  list(parent, requests, (request) => request.id, create, (row, request) => {
    set(row, "aria-current", request.id === selected ? "true" : null);
  });
}

function createRow(request, view) {
  const kind = resultClass(request);
  const result = request.status ?? "gone";
  return h(
    "a",
    { class: "request", href: `#/${view}/${request.id}`, title: `${clock(request.at)} ${request.method} ${request.path}` },
    h("span", { class: `status ${kind}` }, result),
    h("span", { class: "what" }, h("b", null, request.method), " ", request.path),
    h("span", { class: "app" }, request.app ?? "no app"),
    h("span", { class: "route" }, routeOf(request)),
    h("span", { class: "code" }, request.code ?? ""),
    h("span", { class: "time" }, clock(request.at)),
    h("span", { class: "took" }, duration(request.took_us / 1000)),
  );
}

/** The regions that a request passed: `nrt → lhr → iad`. */
function routeOf(request) {
  const stops = [request.edge, ...request.hops.flatMap((hop) => [hop.via, hop.node])];
  const regions = stops.filter((stop) => stop !== undefined).map((stop) => regionOf(stop) ?? "?");
  return regions.filter((region, index) => region !== regions[index - 1]).join(" → ");
}

/** The filters, which become the parameters of `/skein/v1/requests`. */
function startFilters(form, changed) {
  const field = (name, label, control) => h("label", null, label, Object.assign(control, { name }));
  const app = h("input", { type: "search", placeholder: "any", spellcheck: "false", list: "app-names" });
  const region = h("select", null, h("option", { value: "" }, "any"));
  const choice = (options) => h("select", null, ...options.map(([value, name]) => h("option", { value }, name)));
  const statuses = [["", "any"], ["2xx", "2xx success"], ["3xx", "3xx redirect"], ["4xx", "4xx client"], ["5xx", "5xx error"], ["none", "no response"]];
  const times = [["", "any"], ["100", "over 100 ms"], ["500", "over 500 ms"], ["1000", "over 1 s"], ["5000", "over 5 s"]];
  const error = h("p", { class: "error", role: "alert" });
  const names = h("datalist", { id: "app-names" });
  form.append(
    field("app", "App", app),
    field("region", "Region", region),
    field("status", "Status", choice(statuses)),
    field("code", "Error code", h("input", { placeholder: "any, such as PR03", spellcheck: "false" })),
    field("min_ms", "Time", choice(times)),
    h("button", { type: "reset", class: "quiet" }, "Clear"),
    names,
    error,
  );
  const update = () => {
    const codes = [...store.regions].sort();
    const { value } = region;
    region.replaceChildren(h("option", { value: "" }, "any"), ...codes.map(([code, row]) => h("option", { value: code }, `${city(row)} (${code})`)));
    region.value = value;
    names.replaceChildren(...[...store.apps.keys()].slice(0, 200).map((name) => h("option", { value: name })));
  };
  watch((changes) => (changes.has("regions") || changes.has("apps")) && update());
  update();
  form.addEventListener("submit", (event) => event.preventDefault());
  form.addEventListener("input", changed);
  form.addEventListener("reset", () => setTimeout(changed));
  return {
    query: () => {
      const values = [...new FormData(form)].filter(([, value]) => value.trim() !== "");
      return new URLSearchParams(values.map(([name, value]) => [name, value.trim()])).toString();
    },
    error: (message) => text(error, message),
  };
}
