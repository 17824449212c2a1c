// Figures, times and paths as people read them.

const UNITS = ['bytes', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

export function bytes(count) {
  const unit = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), UNITS.length - 1);
  if (Math.round(count) === 1) return '1 byte';
  return `${(count / 1024 ** unit).toFixed(unit ? 1 : 0)} ${UNITS[unit]}`;
}

const format = (timeStyle) => {
  const made = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle, hourCycle: 'h23' });
  // A file may have any time.
  return (seconds) => (Math.abs(seconds) < 8e12 ? made.format(seconds * 1000) : '');
};
export const time = format('short');
export const exactTime = format('medium');

const PRINTED_TIME = /(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d) (?:UTC|([+-]\d\d:\d\d))/g;

/** Converts the times in a sentence from the command line's format to the browser's format and zone. */
export const withLocalTimes = (sentence) =>
  sentence.replace(PRINTED_TIME, (_, day, clock, offset) => exactTime(Date.parse(`${day}T${clock}${offset ?? 'Z'}`) / 1000));

export function ago(seconds) {
  if (seconds < 3) return 'just now';
  if (seconds < 120) return `${seconds} s ago`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} minutes ago`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} hours ago` : `${Math.round(seconds / 86_400)} days ago`;
}

/** A percent-encoded path, for reading only: its bytes need not be text. */
export function readable(path) {
  const decode = (run) => new TextDecoder().decode(Uint8Array.from(run.slice(1).split('%'), (hex) => parseInt(hex, 16)));
  return path.replace(/(%[\da-f]{2})+/gi, decode).replace(/[\p{Cc}\p{Bidi_Control}]/gu, '\ufffd');
}

export const entries = (count) => (count === 1 ? '1 entry' : `${count} entries`);

export const child = (dir, name) => `${dir}/${encodeURIComponent(name)}`;

export const quoted = (word) => (/^[\w./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
