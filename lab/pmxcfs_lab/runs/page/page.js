"use strict";
// The filters and the selected time are kept in the URL fragment, so they can be shared: #t=36.4&node=node3

const AROUND_MS = 5000; // a link to a time zooms to this range before and after it

const chosen = () => new URLSearchParams(location.hash.slice(1));

/** Return for each call whether it matches the filters. The plots call this. */
function chosenCalls(source) {
  const wanted = [...chosen()].filter(([name]) => name !== "t");
  return source.data.id.map((_, place) => wanted.every(([name, value]) => source.data[name][place] === value));
}

function follow() {
  const form = document.getElementById("filters");
  const find = (name) => Bokeh.documents[0].get_model_by_name(name);
  for (const list of form.elements) list.value = chosen().get(list.name) ?? "";
  find("calls")?.change.emit();
  find("moment").visible = chosen().has("t");
  if (chosen().has("t")) {
    const moment = 1000 * Number(chosen().get("t"));
    find("moment").location = moment;
    find("x").setv({ start: moment - AROUND_MS, end: moment + AROUND_MS });
    form.scrollIntoView({ behavior: "smooth" });
  }
}

function changeTheme() {
  const style = document.documentElement.style;
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = isDark ? "light" : "dark";
}

addEventListener("load", function begin() {
  if (!globalThis.Bokeh?.documents[0]?.is_idle) return setTimeout(begin, 20);
  document.getElementById("filters").onchange = (event) => {
    const choices = [...new FormData(event.currentTarget)].filter(([, value]) => value);
    location.hash = new URLSearchParams(choices);
  };
  addEventListener("hashchange", follow);
  follow();
  document.documentElement.dataset.ready = "yes";
});
