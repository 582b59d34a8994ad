// The form field for the time after which a key or a token expires, and its units.

import { el } from "./dom.js";
import { dateTime } from "./format.js";
import { field, input, select } from "./widgets.js";

export const UNITS = [[1, "seconds"], [60, "minutes"], [3_600, "hours"], [86_400, "days"]];

// `kept` is a present expiry in unix seconds, which the person may keep.
export function expiryField({ kept = null, chosen = kept ? "kept" : "never" } = {}) {
  const modes = [["never", "never"], ["in", "in …"]];
  if (kept) modes.unshift(["kept", `on ${dateTime(kept * 1000)}`]);
  const mode = select({ name: "expiry", onchange: update }, modes, chosen);
  const amount = input({ type: "number", name: "amount", min: 1, value: 1, required: true });
  const unit = select({ name: "unit", "aria-label": "Unit of time" }, UNITS, 3_600);
  amount.ariaLabel = "Expires in";
  function update() {
    amount.hidden = amount.disabled = unit.hidden = mode.value !== "in";
  }
  update();
  return el("div.joined", {}, field("Expires", mode), amount, unit);
}

// Return the seconds that the person has entered, or null for "never" and for a kept expiry.
export function expiresIn(form) {
  return form.get("expiry") === "in" ? form.get("amount") * form.get("unit") : null;
}
