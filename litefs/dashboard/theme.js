// The choice between the light and the dark theme, which the browser keeps.

const KEY = "litefs-theme";
const { dataset } = document.documentElement;

export function restoreTheme() {
  try {
    const theme = localStorage.getItem(KEY);
    if (theme) dataset.theme = theme;
  } catch {
    // The browser forbids storage, so its own theme counts.
  }
}

export function switchTheme() {
  const isDark = dataset.theme
    ? dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
  try {
    localStorage.setItem(KEY, dataset.theme);
  } catch {
    // The browser forbids storage, so the choice lasts until a reload.
  }
}
