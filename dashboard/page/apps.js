// The list of apps, and everything about the selected one. Details are read when an app is opened, and again while it is
// visible.

import { call, get, segment } from "./api.js";
import { h, list, set, text } from "./dom.js";
import { clock, count, duration, machineState, rate } from "./format.js";
import { startLog } from "./log.js";
import { attempt, say } from "./message.js";
import { snapshot } from "./recorded.js";
import { updateLoad } from "./regions.js";
import { recentTraffic, store, watch } from "./store.js";

/** The maximum number of apps that are listed. */
const MAX_LISTED = 200;
const REFRESH_MS = 3_000;
/** The maximum number of host names that the API returns at once. Without a limit it returns 25. */
const MAX_HOST_NAMES = 500;
/** What a list shows if the API did not return it. An empty list would mean that there is nothing. */
const UNREAD = ["could not be read"];

const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Starts the view. Returns the function that shows it, with the name of the selected app. */
export function startApps() {
  const [apps, detail, search] = ["app-list", "app-detail", "app-search"].map((id) => document.getElementById(id));
  let isVisible = false;
  let selected = "";
  let view = null;

  function drawList() {
    const machines = new Map();
    for (const { app } of store.machines.values()) machines.set(app, (machines.get(app) ?? 0) + 1);
    const wanted = search.value.trim().toLowerCase();
    const names = [...store.apps.keys()].filter((name) => name.includes(wanted)).sort(byName);
    const rows = names.slice(0, MAX_LISTED).map((name) => ({ name, machines: machines.get(name) ?? 0 }));
    const create = ({ name }) => h("a", { href: `#/apps/${segment(name)}` }, h("b", null, name), h("span", { class: "figure" }));
    list(apps, rows, (row) => row.name, create, (row, { name, machines }) => {
      const { requests, errors } = recentTraffic((second) => second.apps[name]);
      const parts = [count(machines, "Machine"), requests > 0 && `${rate(requests)}/s`, errors > 0 && `${rate(errors)} errors/s`];
      text(row.lastChild, parts.filter(Boolean).join(" · "));
      set(row, "aria-current", name === selected ? "true" : null);
    });
    apps.dataset.more = names.length > MAX_LISTED ? `and ${count(names.length - MAX_LISTED, "app")} more: type a part of the name` : "";
    return names;
  }

  search.addEventListener("input", drawList);
  watch((names) => {
    if (!isVisible || !["apps", "machines", "seconds", "urls"].some((name) => names.has(name))) return;
    drawList();
    view?.update();
  });

  return (isShown, name) => {
    isVisible = isShown;
    if (!isShown) {
      view?.close();
      view = null;
      return;
    }
    const names = drawList();
    selected = name || names[0] || "";
    drawList();
    view?.close();
    view = selected ? openApp(detail, selected) : null;
    if (!selected) detail.replaceChildren(h("p", { class: "panel empty" }, "There are no apps yet. ", h("code", null, "skein deploy"), " makes one."));
  };
}

/** Shows an app until `close` is called. */
function openApp(parent, name) {
  const path = `/v1/apps/${segment(name)}`;
  const machines = h("div", { class: "machine-table" });
  const links = h("p", { class: "app-links" });
  const facts = h("div", { class: "facts" });
  const log = h("div", { class: "log", tabindex: 0, role: "log", "aria-label": `Log of ${name}` });
  parent.replaceChildren(
    h("section", { class: "panel" }, h("h2", null, name), links, h("p", { class: "hint" }), machines),
    h("section", { class: "panel" }, h("h2", null, "Releases, addresses, certificates and networks"), facts),
    h("section", { class: "panel" }, h("h2", null, "Log"), log),
  );
  const subtitle = parent.querySelector(".hint");
  const closing = new AbortController();
  const { signal } = closing;
  let details = new Map();
  startLog(log, `app=${segment(name)}`, signal);

  const update = () => {
    const { requests, errors, p50, p95 } = recentTraffic((second) => second.apps[name]);
    const org = store.apps.get(name)?.org;
    const traffic = `${rate(requests)} requests/s, ${rate(errors)} errors/s, median ${duration(p50)}, 95 % within ${duration(p95)}`;
    text(subtitle, `${org ? `Organization ${org} · ` : ""}${traffic}`);
    const urls = [store.urls[name]?.url, store.urls[name]?.direct].filter((url) => /^https?:/.test(url));
    list(links, urls, (url) => url, (url) => h("a", { href: url, target: "_blank", rel: "noreferrer" }, `${url} ↗`), () => {});
    const own = [...store.machines].filter(([, machine]) => machine.app === name);
    const rows = own.map(([id, machine]) => ({ id, ...machine, load: store.inFlight[id] ?? 0, detail: details.get(id) }));
    rows.sort((a, b) => a.node - b.node || a.id.localeCompare(b.id));
    list(machines, rows, (row) => row.id, (row) => createMachine(path, row), updateMachine);
  };

  const refresh = async () => {
    if (!document.hidden) {
      const found = await get(`${path}/machines`, signal).catch(() => null);
      if (signal.aborted) return;
      if (found) details = new Map(found.map((machine) => [machine.id, machine]));
      const parts = await readFacts(name, path, signal);
      if (signal.aborted) return;
      if (facts.dataset.content !== JSON.stringify(parts)) {
        facts.dataset.content = JSON.stringify(parts);
        facts.replaceChildren(...parts.map(factTable));
      }
      update();
    }
    if (!snapshot) setTimeout(() => signal.aborted || refresh(), REFRESH_MS);
  };
  refresh();
  update();
  return { update, close: () => closing.abort() };
}

function createMachine(path, { id }) {
  const act = (verb) => async () => {
    const done = await attempt(() => call("POST", `${path}/machines/${id}/${verb}`, { body: {} }));
    if (done) say(`Machine ${id}: ${verb}.`);
  };
  const action = (verb, name, title) => h("button", { type: "button", class: "quiet", "data-verb": verb, title, click: act(verb) }, name);
  const actions = [
    action("start", "Start"),
    action("stop", "Stop"),
    action("restart", "Restart"),
    action("cordon", "Cordon", "The Machine gets no new requests"),
    action("uncordon", "Uncordon", "The Machine gets requests again"),
  ];
  return h(
    "details",
    { class: "machine-row" },
    h(
      "summary",
      null,
      h("span", { class: "state" }),
      h("code", null, id),
      h("span", { class: "node-name" }),
      h("span", { class: "load" }, h("span", { class: "bar" }, h("i"), h("b")), h("span", { class: "figure" })),
    ),
    h("div", { class: "actions" }, snapshot ? null : actions),
    h("div", { class: "machine-detail" }),
  );
}

function updateMachine(row, machine) {
  const [summary, actions, detail] = row.children;
  const [state, , node, load] = summary.children;
  const { text: words, kind } = machineState(machine);
  set(state, "class", `state ${kind}`);
  text(state, words);
  text(node, store.nodes.get(String(machine.node))?.name ?? "");
  updateLoad(load, machine);
  const isStarted = machine.state === "started";
  const isHidden = { start: isStarted, stop: !isStarted, restart: !isStarted, cordon: machine.cordoned, uncordon: !machine.cordoned };
  for (const button of actions.children) button.hidden = isHidden[button.dataset.verb];
  if (row.open && machine.detail) drawDetail(detail, machine.detail);
}

/** The services, checks and events of a Machine. */
function drawDetail(parent, { config, state, checks = [], events = [], private_ip: address, pull }) {
  const transfer = pull && `${pull.step}: ${Math.round(pull.done_bytes / 1e6)} of ${Math.round(pull.total_bytes / 1e6)} MB`;
  const image = config.skein_image && [config.image.split("@")[0], config.skein_image.digest, transfer].filter(Boolean);
  const hasChecks = Object.keys(config.checks ?? {}).length > 0 || config.services?.some((service) => service.checks?.length > 0);
  const noChecks = state !== "started" && hasChecks ? `not run while the Machine is ${state}` : "the app defines none";
  const parts = [
    ["Private address", [address]],
    ...(image ? [["Image", image]] : []),
    ["Services", (config.services ?? []).map(serviceText)],
    ["Checks", checks.length === 0 ? [noChecks] : checks.map((check) => `${check.status === "passing" ? "✓" : "✕"} ${check.name}: ${check.output || check.status}`)],
    ["Events", events.slice(0, 12).map((event) => `${clock(event.timestamp)} ${event.type} → ${event.status}${causeOf(event)}`)],
  ];
  const content = JSON.stringify(parts);
  if (parent.dataset.content === content) return;
  parent.dataset.content = content;
  parent.replaceChildren(...parts.map(([title, rows]) => factTable({ title, rows })));
}

function serviceText(service) {
  const ports = (service.ports ?? []).map(({ port, start_port: start, end_port: end, handlers = [] }) => {
    const range = port ?? `${start}–${end}`;
    return handlers.length > 0 ? `${range} (${handlers.join(", ")})` : range;
  });
  return `${service.protocol || "tcp"} ${ports.join(", ") || "no public port"} → ${service.internal_port}`;
}

const SHOWN_RELEASES = 6;
const RELEASE_STATES = { preparing: "running", rolling_back: "rolling back", rolled_back: "failed, undone" };

function releaseText({ number, description, status, is_current: isCurrent, created_at: created, log, error }) {
  const isUnderWay = ["preparing", "running", "rolling_back"].includes(status);
  const detail = isUnderWay ? log?.at(-1) : error?.split("\n")[0];
  const state = isCurrent ? "current" : (RELEASE_STATES[status] ?? status);
  return `v${number} ${description}, ${clock(Date.parse(created))}: ${state}${detail ? ` (${detail})` : ""}`;
}

async function readFacts(name, path, signal) {
  const read = (target) => get(target, signal).catch(() => null);
  const org = store.apps.get(name)?.org;
  const ofOrg = (kind) => (org ? read(`/skein/v1/orgs/${segment(org)}/${kind}`) : []);
  const [addresses, certificates, networks, peers, releases] = await Promise.all([
    read(`${path}/ip_assignments`),
    read(`${path}/certificates?limit=${MAX_HOST_NAMES}`),
    ofOrg("networks"),
    ofOrg("wireguard_peers"),
    read(`/skein/v1/apps/${segment(name)}/releases`),
  ]);
  const network = networks?.find(({ apps }) => apps.includes(name));
  const otherApps = network?.apps.filter((app) => app !== name).join(", ") || "no other app";
  return [
    { title: "Releases", rows: releases?.slice(0, SHOWN_RELEASES).map(releaseText) ?? UNREAD },
    {
      title: "Addresses",
      rows: addresses?.ips.map(({ ip, region, shared }) => `${ip}${shared ? " (shared)" : ""} ${region || ""}`) ?? UNREAD,
    },
    {
      title: "Certificates",
      rows: certificates?.certificates.map(({ hostname, status }) => `${hostname}: ${status.replaceAll("_", " ")}`) ?? UNREAD,
    },
    {
      title: "Private network",
      rows: network ? [`${network.name} ${network.prefix}`, `shared with ${otherApps}`] : networks ? [] : UNREAD,
    },
    {
      title: "WireGuard peers",
      rows: peers?.filter((peer) => peer.network === network?.name).map((peer) => `${peer.name} at ${peer.node}: ${peer.address}`) ?? UNREAD,
    },
  ];
}

const factTable = ({ title, rows }) =>
  h("div", null, h("h3", null, title), rows.length === 0 ? h("p", { class: "empty" }, "none") : h("ul", null, ...rows.map((row) => h("li", null, row))));

/** Who has caused an event of a Machine, as the end of a sentence; an empty text for the node itself. */
function causeOf({ source, type, status }) {
  if (source === "user") return " (by the API)";
  if (source !== "proxy") return "";
  return type === "start" || status.startsWith("start") ? " (autostart, for a request)" : " (autostop, because it was idle)";
}
