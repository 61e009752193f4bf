// This visitor, and the names and colours of the regions.

/** @type {Record<string, string>} */
const CITIES = {
  fra: "Frankfurt",
  lhr: "London",
  cdg: "Paris",
  ams: "Amsterdam",
  iad: "Virginia",
  sjc: "California",
  sin: "Singapore",
  syd: "Sydney",
};

export const city = (/** @type {string} */ code) => CITIES[code] ?? code;
export const newId = () => Math.floor(Math.random() * 1e15);
export const me = { id: newId(), region: "" };

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** Names a region in an element, and colours the card or list item around it.
 * @param {HTMLElement} element @param {string} region */
export function label(element, region, name = city(region)) {
  const hue = (Number.parseInt(region, 36) * 47) % 360;
  element.textContent = name;
  (element.closest("article") ?? element).style.setProperty("--hue", `${hue}`);
}
