// Applies the theme that the user has chosen, before the browser draws the dashboard or the manual.

document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "system";
