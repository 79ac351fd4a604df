// Applies the saved theme before the first paint. The default is the system theme.
try {
  const theme = localStorage.getItem('macula.theme');
  if (theme) document.documentElement.dataset.theme = theme;
} catch {
  // Storage is unavailable for this site.
}
