// The "Data" tab: the list of tables, the first rows of one, and a query.

import { ask, session, token } from "/api.js";
import { bytes, el } from "/view.js";

const $ = (id) => document.getElementById(id);
const LIST_EVERY_MS = 2000;

// `turn` counts what the viewer has asked for, so that a late answer to an earlier request is dropped.
const state = { turn: 0, table: null, list: null };

const number = (n) => n.toLocaleString("en");
const plural = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;

const reason = (error) => (error.name === "TimeoutError" ? "The node did not answer in time." : error.message);

const clear = () => {
  state.table = null;
  for (const id of ["rows", "rows-title", "places"]) $(id).replaceChildren();
  $("where").hidden = $("error").hidden = true;
  return (state.turn += 1);
};

const drawError = (error) => {
  $("error").textContent = reason(error);
  $("error").hidden = false;
};

// `total`: how many rows there are in all, or null if that is not known.
const drawTitle = (name, shown, total) => {
  const size = total === null ? `first ${plural(shown, "row")}` : total > shown ? `first ${shown} of ${plural(total, "row")}` : plural(shown, "row");
  $("rows-title").textContent = `${name}: ${size}`;
};

const drawRows = (found) => {
  const heads = found.columns.map((column) => el("th", { class: column.number ? "number" : null }, el("span", {}, column.name), el("small", { title: column.type }, column.type)));
  const cell = (value, k) => el("td", { class: [found.columns[k].number ? "number" : "", value === null ? "null" : ""].join(" ").trim() || null }, value ?? "NULL");
  const lines = found.rows.map((row) => el("tr", {}, ...row.map(cell)));
  $("rows").replaceChildren(el("thead", {}, el("tr", {}, ...heads)), el("tbody", {}, ...lines));
};

const drawPlaces = ({ partitions, rows }) => {
  const having = (test) => partitions.filter(test).length;
  const words = [plural(partitions.length, "partition")];
  if (rows === null) words.push("row count unknown");
  else words.push(plural(rows, "row"), bytes(partitions.reduce((total, place) => total + place.bytes, 0)));
  const counts = { offline: having((place) => place.offline), "without a leader": having((place) => !place.offline && !place.leader), moving: having((place) => place.moves) };
  for (const [word, n] of Object.entries(counts)) if (n) words.push(`${number(n)} ${word}`);
  $("places-title").textContent = words.join(" · ");
  const right = { class: "number" };
  const heads = [["partition", right], ["leader", {}], ["nodes", {}], ["rows", right], ["size", right]];
  const lines = partitions.map((place) => el("tr", {},
    el("td", right, String(place.number)),
    el("td", place.leader ? {} : { class: "null" }, place.leader ? `node ${place.leader}` : place.offline ? "offline" : "none"),
    el("td", {}, place.nodes.join(", ") + (place.moves ? ", moving" : "")),
    el("td", right, place.rows === null ? "–" : number(place.rows)),
    el("td", right, place.bytes === null ? "–" : bytes(place.bytes))));
  $("places").replaceChildren(el("thead", {}, el("tr", {}, ...heads.map(([name, how]) => el("th", how, name)))), el("tbody", {}, ...lines));
  $("where").hidden = false;
};

// Counting can take longer than reading the first rows, and either can fail without the other.
const showTable = (table) => {
  const turn = clear();
  const known = { shown: null, total: null };
  const take = (path, draw) => ask(path, { table: table.name }).then((said) => {
    if (turn !== state.turn) return;
    draw(said);
    if (known.shown !== null) drawTitle(table.name, known.shown, known.total);
  }, (error) => turn === state.turn && drawError(error));
  state.table = table.name;
  $("rows-title").textContent = table.name;
  take("/api/rows", (said) => {
    known.shown = said.rows.length;
    drawRows(said);
  });
  take("/api/partitions", (said) => {
    known.total = said.rows;
    if (said.partitions.length) drawPlaces(said);
  });
};

const runQuery = async () => {
  const turn = clear();
  $("rows-title").textContent = "Running …";
  try {
    const said = await ask("/api/query", {}, $("query-text").value);
    if (turn !== state.turn) return;
    drawTitle("Result", said.rows.length, said.count);
    drawRows(said);
  } catch (error) {
    if (turn !== state.turn) return;
    $("rows-title").replaceChildren();
    drawError(error);
  }
};

const drawTables = (tables) => {
  // Redraw only after a change, and keep the focus.
  const list = JSON.stringify(tables);
  if (list === state.list) return;
  state.list = list;
  if (state.table !== null && !tables.some((table) => table.name === state.table)) clear();
  const focused = document.activeElement?.closest("#tables button")?.textContent;
  const items = tables.map((table) => {
    const button = el("button", { type: "button" }, table.name);
    button.addEventListener("click", () => showTable(table));
    const columns = table.columns.map((column) => `${column.name} ${column.type}`).join(", ");
    const size = table.partitions ? plural(table.partitions, "partition") : bytes(table.bytes);
    return el("li", { title: columns }, button, el("span", { class: "muted small" }, `${size}, key ${table.key.join(", ")}`));
  });
  $("tables").replaceChildren(...(items.length ? items : [el("li", { class: "muted" }, "There is no table yet.")]));
  [...$("tables").querySelectorAll("button")].find((button) => button.textContent === focused)?.focus();
};

const look = async () => {
  if (location.hash !== "#data") return;
  const used = token();
  try {
    const said = await ask("/api/tables");
    if (used !== token()) return;
    drawTables(said.tables);
    $("query").hidden = !said.sql;
  } catch (error) {
    if (used !== token()) return;
    state.list = null;
    $("tables").replaceChildren(el("li", { class: "muted" }, reason(error)));
  }
};

const loop = async () => {
  await look();
  setTimeout(loop, LIST_EVERY_MS);
};

const choose = () => {
  const data = location.hash === "#data";
  document.body.dataset.tab = data ? "data" : "node";
  for (const link of document.querySelectorAll("nav a")) link.setAttribute("aria-current", String(link.hash === (data ? "#data" : "#node")));
  look();
};

$("query").addEventListener("submit", (event) => {
  event.preventDefault();
  runQuery();
});
$("query-text").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) $("query").requestSubmit();
});
session.addEventListener("change", () => {
  clear();
  state.list = null;
  $("tables").replaceChildren();
  $("query-text").value = "";
  look();
});
addEventListener("hashchange", choose);
choose();
setTimeout(loop, LIST_EVERY_MS);
