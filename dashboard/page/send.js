// Sends a request from a region, as a client there would. `skein up` sends it, because browsers forbid a page to call
// other addresses.

import { call } from "./api.js";
import { fillSelect, h, text } from "./dom.js";
import { city } from "./format.js";
import { attempt, say } from "./message.js";
import { store, watch } from "./store.js";

/** Fills the form, and keeps its regions and apps current. */
export function startSend(form) {
  if (!store.isTestbed) return;
  form.hidden = false;
  const method = h("select", { name: "method", "aria-label": "Method" }, ...["GET", "POST", "PUT", "DELETE"].map((name) => h("option", null, name)));
  const path = h("input", { name: "path", value: "/", "aria-label": "Path", spellcheck: "false" });
  const from = h("select", { name: "from", "aria-label": "Region of the client" });
  const app = h("select", { name: "app", "aria-label": "App" });
  const button = h("button", { type: "submit" }, "Send");
  form.append(
    h("span", { class: "line" }, "Send a ", method, path),
    h("span", { class: "line" }, " from ", from, " to ", app, button),
  );
  const update = () => {
    // The easternmost region comes first: by default, it is the furthest from the sample app's primary region.
    const regions = [...store.regions].sort(([, a], [, b]) => b.longitude - a.longitude);
    fillSelect(from, regions.map(([code, region]) => [code, city(region)]));
    // Only these apps have an address at which they serve HTTP.
    const names = Object.keys(store.urls).slice(0, 1_000);
    fillSelect(app, names.length > 0 ? names.map((name) => [name, name]) : [["", "no app with an address"]]);
    button.disabled = names.length === 0 || button.textContent !== "Send";
  };
  watch((names) => (names.has("regions") || names.has("urls")) && update());
  update();

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    button.disabled = true;
    text(button, "Sending…");
    const body = { method: method.value, path: path.value || "/", from: from.value, app: app.value };
    const sent = await attempt(() => call("POST", "/skein/v1/testbed/requests", { body }));
    button.disabled = false;
    text(button, "Send");
    if (!sent) return;
    if (sent.request_id) location.hash = `#/map/${sent.request_id}`;
    else say(`The answer was ${sent.status}, without a request id.`);
  });
}
