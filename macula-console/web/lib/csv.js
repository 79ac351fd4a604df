// CSV files. The quoting mirrors `macula_http::history::csv_row`.

/** Time for which a downloaded file stays in memory. */
const DOWNLOAD_MS = 60_000;

/** @param {string} text */
const isNumber = (text) => /^[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?$/i.test(text.trim());

/** @param {string} text */
const isFormula = (text) => /^\s*[=+\-@]/.test(text) && !text.trimEnd().replace(/,$/, '').split(',').every(isNumber);

/**
 * Returns a number, or quoted text. A spreadsheet may start a cell after a semicolon, tab or line break, so a formula
 * gets an apostrophe there too.
 * @param {string} text
 */
export function csvCell(text) {
  if (isNumber(text)) return text.trim();
  const parts = text.split(/(?<=[;\t\r\n])/).map((part, at) => {
    const isUnsafe = at === 0 ? isFormula(text) || /^[\t\r]/.test(text) : isFormula(part.replace(/[;\t\r\n]$/, '').replace(/^[" ]+/, ''));
    return (isUnsafe || part.startsWith("'") ? "'" : '') + part.replaceAll('"', '""');
  });
  return `"${parts.join('')}"`;
}

/**
 * Returns the cells of a payload and of its encoding. Text with control characters becomes base64.
 * @param {string} payload
 * @param {boolean} isBase64
 */
export function payloadCells(payload, isBase64) {
  if (isBase64) return [csvCell(payload), 'base64'];
  if (!/(?![\t\n\f\r])\p{Cc}/u.test(payload)) return [csvCell(payload), 'text'];
  const bytes = Array.from(new TextEncoder().encode(payload), (byte) => String.fromCharCode(byte));
  return [csvCell(btoa(bytes.join(''))), 'base64'];
}

/**
 * Lets the browser save a file.
 * @param {string} name
 * @param {BlobPart[]} parts
 */
export function saveCsv(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: 'text/csv;charset=utf-8' }));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
}
