// A link to a file outside docs/ works on a code host, but the built book lacks that file. Show its path instead.
for (const link of document.querySelectorAll(`main a[href^="${path_to_root}../"]`)) {
  const path = document.createElement('code');
  path.textContent = link.getAttribute('href').replace(/^(\.\.\/)+/, '').replace(/\.html(#.*)?$/, '.md');
  link.replaceWith(...link.childNodes, ' (', path, ' in the source)');
}
