// Keeps the URLs of the apps current.

import { get } from "./api.js";
import { store, update, watch } from "./store.js";

/** The least time between two reads. */
const PAUSE_MS = 1_000;

export function followUrls() {
  let isDue = false;
  const read = async () => {
    isDue = false;
    // The last URLs stay until a node answers again.
    const urls = await get("/skein/v1/urls").catch(() => store.urls);
    if (JSON.stringify(urls) !== JSON.stringify(store.urls)) update({ urls });
  };
  watch((names) => {
    if (isDue || !["apps", "machines", "nodes"].some((name) => names.has(name))) return;
    isDue = true;
    setTimeout(read, PAUSE_MS);
  });
  return read();
}
