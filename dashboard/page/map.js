// The map: regions at their places, the links between them, and the requests that travel.

import { h, list, s, set, text } from "./dom.js";
import { faultsOf, heal, inject, stateOf } from "./faultstate.js";
import { startFlights } from "./flights.js";
import { city, count, duration, rate, resultClass } from "./format.js";
import { MANY_REGIONS, curve, fit, pathOf, places, pointAt } from "./geometry.js";
import { landPath } from "./land.js";
import { openNodeMenu } from "./nodemenu.js";
import { recentTraffic, regionOf, store, watch } from "./store.js";

/** With more links than this, a link shows its round trip only when it is selected or faulty. */
const MAX_LABELS = 10;
/** Requests that ended longer ago than this, in milliseconds, are not drawn. */
const LATE_MS = 4_000;

/** Starts the map. Returns functions that draw a request once, and that show the route of a selected one. */
export function startMap() {
  const world = document.getElementById("world");
  const layer = (name) => s("g", { class: name });
  const [land, links, route, regions] = ["land", "links", "route", "places"].map(layer);
  land.append(s("path", { d: landPath() }));
  const svg = s("svg", { role: "group", "aria-label": "Regions and the links between them" }, land, route, links, regions);
  const canvas = h("canvas", { "aria-hidden": "true" });
  world.append(svg, canvas);
  const fly = startFlights(canvas);
  const layout = { regions: new Map(), links: new Map() };
  let selected = null;

  function arrange() {
    const [width, height] = [world.clientWidth, world.clientHeight];
    if (width === 0) return;
    set(svg, "viewBox", `0 0 ${width} ${height}`);
    canvas.width = width * devicePixelRatio;
    canvas.height = height * devicePixelRatio;
    const codes = [...store.regions.keys()].sort();
    const rows = codes.map((code) => store.regions.get(code));
    const view = fit(rows, width, height);
    set(land, "transform", `translate(${view.x} ${view.y}) scale(${view.scale})`);
    const points = places(rows, view);
    layout.regions = new Map(codes.map((code, index) => [code, points[index]]));
    const center = {
      x: points.reduce((sum, point) => sum + point.x, 0) / (points.length || 1),
      y: points.reduce((sum, point) => sum + point.y, 0) / (points.length || 1),
    };
    layout.curve = (from, to) => curve(layout.regions.get(from), layout.regions.get(to), { center, height });
    draw();
  }

  function draw() {
    drawLinks();
    drawRegions();
    drawRoute();
    drawTotals();
    const testbed = "Click a link to cut it, and again to heal it. Click a region to stop its nodes.";
    text(document.getElementById("map-hint"), store.isTestbed ? testbed : "");
  }

  function drawLinks() {
    const rows = [...store.links].map(([key, link]) => ({ key, ends: key.split("-"), link }));
    const shown = rows.filter(({ ends: [a, b] }) => a !== b && layout.regions.has(a) && layout.regions.has(b));
    set(svg, "class", shown.length > MAX_LABELS ? "many" : null);
    list(links, shown, (row) => row.key, createLink, updateLink);
  }

  function createLink({ key, ends }) {
    const toggle = () => {
      const faults = faultsOf(...ends);
      return faults.length > 0 ? heal(faults) : inject(`partition ${ends.join(" ")}`);
    };
    return s(
      "g",
      { class: "link", "data-link": key, ...(store.isTestbed && button(toggle)) },
      s("path", { class: "hit" }),
      s("path", { class: "line" }),
      s("g", { class: "label" }, s("text", { class: "value" }), s("text", { class: "note", dy: 15 })),
    );
  }

  function updateLink(group, { ends: [a, b], link }) {
    const shape = layout.curve(a, b);
    const faults = faultsOf(a, b);
    const state = linkState(link, faults);
    const [hit, line, label] = group.children;
    set(hit, "d", pathOf(shape));
    set(line, "d", pathOf(shape));
    set(group, "class", `link ${state.kind}`);
    const { x, y } = pointAt(shape, 0.5);
    set(label, "transform", `translate(${Math.round(x)} ${Math.round(y + 4)})`);
    text(label.firstChild, state.value);
    text(label.lastChild, state.note);
    const names = [a, b].map((code) => city(store.regions.get(code)));
    const next = faults.length > 0 ? "Heal it" : "Cut it";
    set(group, "aria-label", `Link ${names.join(" – ")}: ${state.value} ${state.note}.${store.isTestbed ? ` ${next}.` : ""}`);
  }

  function drawRegions() {
    const shown = [...layout.regions].filter(([code]) => store.regions.has(code));
    const rows = shown.map(([code, point]) => ({ code, point, ...regionState(code) }));
    list(regions, rows, (row) => row.code, createRegion, updateRegion);
  }

  function createRegion({ code }) {
    const open = (event) => openNodeMenu(code, world, layout.regions.get(code), event.currentTarget);
    return s(
      "g",
      { class: "region", "data-region": code, ...button(open), "aria-haspopup": "dialog" },
      s("circle", { class: "halo", r: 17 }),
      s("circle", { class: "dot", r: 10 }),
      s("text", { class: "sign", dy: 4.5 }),
      s("text", { class: "name", dy: 31 }),
      s("text", { class: "note", dy: 47 }),
    );
  }

  function updateRegion(group, { code, point, kind, sign, note }) {
    const name = city(store.regions.get(code));
    set(group, "transform", `translate(${Math.round(point.x)} ${Math.round(point.y)})`);
    set(group, "class", `region ${kind}`);
    text(group.children[2], sign);
    const isOneOfMany = layout.regions.size >= MANY_REGIONS;
    text(group.children[3], isOneOfMany ? code : name);
    text(group.children[4], isOneOfMany ? "" : note);
    set(group, "aria-label", `${name} (${code}): ${note}. Show its nodes.`);
  }

  /** The route of the selected request. */
  function drawRoute() {
    const legs = selected && layout.curve ? legsOf(selected, layout) : [];
    // Attempts within a region are points, not curves.
    const curves = legs.filter((leg) => leg.from);
    const kind = selected && resultClass(selected);
    route.replaceChildren(...curves.map((leg) => s("path", { class: `step ${kind}`, d: pathOf(leg) })));
  }

  function drawTotals() {
    const { requests, errors, p50 } = recentTraffic((second) => second.total);
    const nodes = [...store.nodes.values()];
    const alive = nodes.filter((node) => stateOf(node).kind !== "bad").length;
    const figure = (name, value, kind = "") => ({ name, value, kind });
    const rows = [
      figure("requests/s", rate(requests)),
      figure("errors/s", rate(errors), errors > 0 ? "bad" : ""),
      figure("median", duration(p50)),
      figure("nodes alive", `${alive} of ${nodes.length}`, alive < nodes.length ? "bad" : ""),
      figure(store.machines.size === 1 ? "Machine" : "Machines", store.machines.size.toLocaleString("en")),
    ];
    const create = ({ name }) => h("p", null, h("strong"), " ", h("span", null, name));
    list(document.getElementById("totals"), rows, (row) => row.name, create, (element, { value, kind }) => {
      text(element.firstChild, value);
      set(element, "class", kind ? `text-${kind}` : null);
    });
  }

  new ResizeObserver(arrange).observe(world);
  watch((names) => {
    if (world.clientWidth === 0) return;
    if (names.has("regions")) arrange();
    else if (["nodes", "machines", "links", "faults"].some((name) => names.has(name))) draw();
    else if (names.has("seconds")) drawTotals();
  });

  return {
    /** Draws new requests as they travel. */
    fly(requests, now) {
      if (world.clientWidth === 0 || !layout.curve) return;
      requests.forEach((request, index) => {
        if (now - request.at - request.took_us / 1000 > LATE_MS) return;
        fly(legsOf(request, layout), resultClass(request), (index * 250) / requests.length);
      });
    },
    /** Shows the route of a request until another one is selected. */
    select(request) {
      selected = request;
      drawRoute();
    },
  };
}

/** The route of a request: the edge's region, then for each attempt a point, or a curve for each link. */
function legsOf(request, layout) {
  const edge = regionOf(request.edge);
  if (!layout.regions.has(edge)) return [];
  const legs = [layout.regions.get(edge)];
  for (const hop of request.hops) {
    const stops = [edge, ...[hop.via, hop.node].map(regionOf).filter((region) => layout.regions.has(region))];
    stops.slice(1).forEach((stop, index) => {
      legs.push(stop === stops[index] ? layout.regions.get(stop) : layout.curve(stops[index], stop));
    });
  }
  return legs;
}

/** What a link shows: its round trip and rate, and what is wrong with it. */
function linkState(link, faults) {
  const isCut = faults.some(({ fault }) => fault.link === "partition");
  if (isCut) return { kind: "cut", value: "✕ cut", note: "" };
  const injected = faults.map(({ text }) => text.split(" ").filter((word, index) => index === 0 || index > 2).join(" "));
  const isSilent = link.silent > 0 && link.silent >= link.links / 2;
  const loss = link.loss >= 0.01 ? `${Math.round(link.loss * 100)} % lost` : "";
  const carried = link.mbit >= 1 ? `${Math.round(link.mbit)} Mbit/s` : "";
  return {
    kind: isSilent ? "silent" : faults.length > 0 || loss ? "faulty" : "",
    value: isSilent ? "no answer" : duration(link.rtt_ms),
    note: [...injected, loss, carried].filter(Boolean).join(", "),
  };
}

/** What a region shows: a sign and a text, so that nobody needs the colour. */
function regionState(code) {
  const nodes = [...store.nodes.values()].filter((node) => node.region === code);
  const numbers = new Set([...store.nodes].filter(([, node]) => node.region === code).map(([number]) => Number(number)));
  const machines = [...store.machines.values()].filter((machine) => numbers.has(machine.node));
  const dead = nodes.filter((node) => stateOf(node).kind === "bad").length;
  if (dead > 0) {
    const note = nodes.length === 1 ? stateOf(nodes[0]).text : `${dead} of ${nodes.length} nodes down`;
    return { kind: dead === nodes.length ? "bad" : "warn", sign: "✕", note };
  }
  const draining = nodes.filter((node) => node.draining).length;
  if (draining > 0) return { kind: "warn", sign: "↓", note: "draining" };
  const sign = nodes.length > 1 ? String(nodes.length) : "";
  const started = machines.filter((machine) => machine.state === "started").length;
  return { kind: "ok", sign, note: `${code} · ${count(started, "Machine")}` };
}

/** Makes an element of SVG a button for the mouse and the keyboard. */
function button(action) {
  return {
    role: "button",
    tabindex: 0,
    click: action,
    keydown: (event) => {
      if (event.key === "Enter" || event.key === " ") {
        event.preventDefault();
        action(event);
      }
    },
  };
}
