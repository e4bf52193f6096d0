//! The texts that explain the keys.

use super::rows::TableKind;

const HELP: &str = "  :nodes :machines :apps :requests    shows this table; also :n, :m, :a, :r
  Enter        opens a row: the Machines of a node or an app, the log of a
               Machine, the routing decisions for a request
  Esc          goes back, or removes the filter
  /            shows only the rows with these words
  j k ↓ ↑      one row down or up; g and G: the first and the last row
  PgDn PgUp    one page down or up; also Space, Ctrl-F and Ctrl-B
  l            the log of a Machine or an app
  d            describes a row
  s            opens a shell in a Machine
  q Ctrl-C :q  quits

  These keys change the selected Machine or node, and ask first:

  r            restarts the Machine, or starts it
  c u          cordons and uncordons the Machine; drains and undrains the node
  Ctrl-K       stops the Machine
  Ctrl-D       destroys the Machine

  REQ/S and ERR/S: requests and responses with a status of 500 or more per
  second, over the last 5 seconds. Half of the requests took at most P50, and
  95 % at most P95. SOFT and HARD: the limits for the requests in flight.";

/// The help for a table.
pub(super) fn lines(kind: TableKind) -> Vec<String> {
    let columns = kind.columns().iter();
    let keys: Vec<String> = columns.map(|column| format!("{} {}", column.key, column.heading)).collect();
    let mut lines: Vec<String> = HELP.lines().map(str::to_owned).collect();
    lines.push(String::new());
    lines.push(format!("  Keys that sort the {}; the same key again reverses the order:", kind.name()));
    lines.push(format!("  {}", keys.join(", ")));
    lines
}

/// The most useful keys for a table, for the last line of the screen.
pub(super) fn hints(kind: TableKind) -> &'static str {
    match kind {
        TableKind::Nodes => "Enter Machines  d describe  c drain  / filter  :machines  ? help  q quit",
        TableKind::Machines => "Enter log  d describe  s shell  r restart  / filter  :apps  ? help  q quit",
        TableKind::Apps => "Enter Machines  l log  d describe  / filter  :requests  ? help  q quit",
        TableKind::Requests => "Enter explain  / filter  :nodes  ? help  q quit",
    }
}

/// The most useful keys for a text.
pub(super) const TEXT_HINTS: &str = "Esc back  j k scroll  / filter  ? help  q quit";
