// The log of an app, which goes on while it is visible.

import { get, segment } from "./api.js";
import { h, text } from "./dom.js";
import { clock } from "./format.js";
import { snapshot } from "./recorded.js";

const INTERVAL_MS = 1_000;
const MAX_LINES = 500;

/** Appends new lines to `parent` until the signal. `query` selects the lines. */
export function startLog(parent, query, signal) {
  const last = new Map();
  const note = h("p", { class: "empty" }, "No lines yet.");
  parent.append(note);
  const read = async () => {
    if (!document.hidden) {
      const after = [...last].map(([node, number]) => `&after=${segment(node)}:${number}`).join("");
      let failure = null;
      const lines = await get(`/skein/v1/logs?${query}&events${after}`, signal).catch((error) => {
        failure = error;
        return [];
      });
      if (signal.aborted) return;
      text(note, failure ? `The log can't be read: ${failure.message}` : "No lines yet.");
      for (const { node, number } of lines) last.set(node, Math.max(number, last.get(node) ?? 0));
      if (lines.length > 0) append(parent, lines.slice(-MAX_LINES));
    }
    if (!snapshot) setTimeout(() => signal.aborted || read(), INTERVAL_MS);
  };
  read();
}

function append(parent, lines) {
  parent.querySelector(".empty")?.remove();
  // The view follows new lines only if the reader has not scrolled up.
  const isAtEnd = parent.scrollTop + parent.clientHeight >= parent.scrollHeight - 20;
  parent.append(
    ...lines.map(({ timestamp, region, instance, message, stream }) => {
      const isEvent = stream !== "stdout" && stream !== "stderr";
      return h(
        "p",
        { class: isEvent ? "event" : null, title: instance ? `Machine ${instance}, ${stream}` : stream },
        h("time", null, clock(Date.parse(timestamp))),
        h("b", null, isEvent ? `${region} ${stream}` : region),
        plain(message),
      );
    }),
  );
  while (parent.childElementCount > MAX_LINES) parent.firstElementChild.remove();
  if (isAtEnd) parent.scrollTop = parent.scrollHeight;
}

/** Removes the colour codes of terminals. */
const plain = (message) => message.replace(/\u001b\[[\d;]*[A-Za-z]/g, "");
