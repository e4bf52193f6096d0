// The button that saves a snapshot: one file with the page and the last minutes, which others open without the cluster.

import { getFile } from "./api.js";
import { h, text } from "./dom.js";
import { attempt } from "./message.js";
import { snapshot } from "./recorded.js";
import { store } from "./store.js";

/** Shows the button, except in a snapshot. */
export function startSave(button) {
  if (snapshot) return;
  button.hidden = false;
  button.addEventListener("click", async () => {
    button.disabled = true;
    text(button, "Saving…");
    // Only the API of `skein up` knows the injected faults and the traces.
    const path = store.isTestbed ? "/skein/v1/testbed/snapshot" : "/skein/v1/snapshot?html";
    const file = await attempt(() => getFile(path));
    if (file) download(file, store.cluster);
    button.disabled = false;
    text(button, "Snapshot");
  });
}

/** Saves an HTML file. Its name contains `subject` and the time. */
export function download(file, subject) {
  const time = new Date().toISOString().slice(0, 16).replace(/[-:]/g, "").replace("T", "-");
  const href = URL.createObjectURL(file);
  h("a", { href, download: `skein-${subject}-${time}.html` }).click();
  URL.revokeObjectURL(href);
}
