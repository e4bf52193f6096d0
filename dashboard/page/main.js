// Starts the page: asks for a token if there is none, shows the view that the address names, and follows the cluster.

import { findToken, get, setToken } from "./api.js";
import { startApps } from "./apps.js";
import { startChart } from "./chart.js";
import { set, text } from "./dom.js";
import { startFaults } from "./faults.js";
import { startMap } from "./map.js";
import { say } from "./message.js";
import { snapshot } from "./recorded.js";
import { startRegions } from "./regions.js";
import { startRequests } from "./requests.js";
import { startSave } from "./save.js";
import { startSend } from "./send.js";
import { missingParts, showSnapshot, snapshotTime } from "./snapshot.js";
import { store, update, watch } from "./store.js";
import { follow } from "./stream.js";
import { startTheme } from "./theme.js";
import { followUrls } from "./urls.js";

const VIEWS = ["map", "requests", "apps", "faults"];
const element = (id) => document.getElementById(id);

const views = {};
let isStarted = false;

/** Shows the view of the address, such as `#/requests/01J…-iad`. */
function route() {
  const [, name, ...rest] = location.hash.split("/");
  const view = VIEWS.includes(name) ? name : "map";
  if (element(view).hidden) scrollTo(0, 0);
  for (const other of VIEWS) element(other).hidden = other !== view;
  for (const link of document.querySelectorAll("nav a")) {
    set(link, "aria-current", link.dataset.view === view ? "page" : null);
  }
  const kind = snapshot ? "Skein snapshot" : "Skein";
  document.title = `${view[0].toUpperCase()}${view.slice(1)} · ${kind}${store.cluster && ` · ${store.cluster}`}`;
  for (const other of VIEWS) views[other]?.(other === view, rest.map(decodeURIComponent).join("/"));
}

function askForToken(error = "") {
  element("header").hidden = true;
  element("main").hidden = true;
  element("login").hidden = false;
  text(element("login-error"), error);
  element("token").focus();
}

/** Finds out what the token permits, and starts the views. */
async function open() {
  const status = await get("/skein/v1/status");
  // Only the API of `skein up` has these routes, and only its operator may use them.
  const testbed = status.operator ? await get("/skein/v1/testbed").catch(() => null) : null;
  const isTestbed = testbed !== null && !snapshot;
  update({ isOperator: status.operator, isTestbed, cluster: testbed?.name ?? status.cluster });
  element("login").hidden = true;
  element("header").hidden = false;
  element("main").hidden = false;
  if (!isStarted) {
    isStarted = true;
    startTheme(element("theme"));
    startSave(element("save"));
    const map = startMap();
    startRegions(element("regions"));
    startSend(element("send"));
    const requests = startRequests(map);
    views.map = requests.showMap;
    views.requests = requests.showRequests;
    views.apps = startApps();
    views.faults = startFaults();
    addEventListener("hashchange", route);
    watch((names) => names.has("connection") && showConnection());
    showConnection();
    if (snapshot) {
      text(element("missing"), missingParts());
      showSnapshot();
    } else {
      startChart(element("chart"));
      followUrls();
      follow({ onRequests: map.fly, onRefused });
    }
  }
  route();
}

function onRefused() {
  setToken("");
  askForToken("The token is not valid any more.");
}

function showConnection() {
  const words = { live: "Live", connecting: "Connecting…", paused: "Paused" };
  text(element("connection"), words[store.connection] ?? `Snapshot of ${snapshotTime()}`);
  set(element("connection"), "class", store.connection);
}

element("login").addEventListener("submit", async (event) => {
  event.preventDefault();
  setToken(element("token").value);
  element("token").value = "";
  try {
    await open();
  } catch (error) {
    setToken("");
    text(element("login-error"), error.status === 401 ? "There is no such token." : error.message);
  }
});

document.addEventListener("keydown", (event) => {
  const isTyping = event.target.closest?.("input, select, textarea");
  if (event.key === "/" && !isTyping && !event.ctrlKey && !event.metaKey) {
    const field = document.querySelector(".view:not([hidden]) input[type=search]");
    if (field) {
      event.preventDefault();
      field.focus();
    }
  }
});

if (snapshot) {
  open();
} else if (findToken()) {
  open().catch((error) => {
    if (error.status === 401) {
      setToken("");
      askForToken("The token is not valid: the cluster may have been started anew.");
    } else {
      say(`${error.message}. The page tries again in a moment.`);
      setTimeout(() => location.reload(), 3_000);
    }
  });
} else {
  askForToken();
}
