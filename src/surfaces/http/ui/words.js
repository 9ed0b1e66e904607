// Spans, dates and other short texts as people write them. It knows no elements and no node.

const SECOND_MS = 1_000;
const MINUTE_MS = 60 * SECOND_MS;
const HOUR_MS = 60 * MINUTE_MS;
const DAY_MS = 24 * HOUR_MS;
const DAYS = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat'];
const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];

/** `45 s`, `3 min`, `2 h`, `1 h 12 min`, `3 days`. It rounds, so that a new freeze of 2 h has `2 h` left. */
export function span(ms) {
  const [seconds, minutes, hours, days] = [SECOND_MS, MINUTE_MS, HOUR_MS, DAY_MS].map((unit) => Math.round(Math.max(ms, 0) / unit));
  if (seconds < 60) return `${seconds} s`;
  if (minutes < 60) return `${minutes} min`;
  if (hours < 10 && minutes % 60) return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
  return hours < 48 ? `${hours} h` : `${days} days`;
}

/** `Thu 24` */
export const dayOf = (at) => `${DAYS[new Date(at).getDay()]} ${new Date(at).getDate()}`;

/** A time in the reader's zone, without what `seenFrom` makes obvious: `18:00`, `Thu 24 Dec 18:00`, `Fri 1 Jan 2027 08:00`. */
export function moment(at, seenFrom) {
  const [date, other] = [new Date(at), new Date(seenFrom)];
  const clock = [date.getHours(), date.getMinutes()].map((it) => `${it}`.padStart(2, '0')).join(':');
  if (date.toDateString() === other.toDateString()) return clock;
  const year = date.getFullYear() === other.getFullYear() ? '' : ` ${date.getFullYear()}`;
  return `${dayOf(at)} ${MONTHS[date.getMonth()]}${year} ${clock}`;
}

/** `Thu 24 Dec 18:00 to Sun 27 Dec 08:00`, or `Thu 24 Dec 18:00 to 22:00` within a day. */
export function period(from, end, now) {
  const isOneDay = new Date(from).toDateString() === new Date(end).toDateString();
  return `${moment(from, now)} to ${moment(end, isOneDay ? from : now)}`;
}

/** `until 14:44 (2 h)`, or `for 20 s more` below a minute. */
export function until(end, now) {
  if (end - now < MINUTE_MS) return `for ${span(end - now)} more`;
  // The answer took a moment, and an end at 18:00 must not read 17:59.
  return `until ${moment(Math.round(end / MINUTE_MS) * MINUTE_MS, now)} (${span(end - now)})`;
}

export const number = (count) => count.toLocaleString('en');

/** `1 lock`, `2,000 locks` */
export const counted = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;

/** A text as one word of a POSIX shell. */
export const quoted = (text) => (/^[\w./:@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

// Links to these hosts show no host. All others do, so that no link passes for one of these.
const KNOWN_HOSTS = ['github.com', 'gitlab.com', 'dev.azure.com', 'buildkite.com'];
// The project and the number in the address of a job: GitHub and Forgejo, GitLab, Azure DevOps, Buildkite, Jenkins.
const JOBS = [
  /^\/(.+?)\/actions\/runs\/(\d+)/,
  /^\/(.+?)\/-\/(?:jobs|pipelines)\/(\d+)/,
  /^\/(.+?)\/_build\/results\?buildId=(\d+)/,
  /^\/(.+?)\/builds\/(\d+)/,
  /\/job\/(.+)\/(\d+)\/?$/,
];
const PATH_CHARS_MAX = 32;

/** The short text of a link: `acme/shop #17` for a job, with its `build` if known; else the host and the beginning of the path. */
export function linkText({ host, pathname, search }, build) {
  const [, project, run] = JOBS.map((job) => job.exec(pathname + search)).find(Boolean) ?? [];
  if (project) return `${KNOWN_HOSTS.includes(host) ? '' : `${host}/`}${project.replaceAll('/job/', '/').replaceAll('%20', ' ')} #${build ?? run}`;
  const path = pathname.replace(/\/$/, '');
  return host + (path.length > PATH_CHARS_MAX ? `${path.slice(0, PATH_CHARS_MAX)}…` : path);
}

/** What the search field means: a beginning that ends with a slash is a prefix, and the rest are words to find. */
export function searchOf(text) {
  const [, prefix = '', find = text] = /^(?!https?:\/\/)(.*?\/)(?:\s+(.*))?$/.exec(text.trim()) ?? [];
  const words = prefix && find === text ? '' : find;
  // The `#` before the number of a job is in its link text alone.
  return { prefix: prefix === '/' ? '' : prefix, find: words.trim().replace(/(^|\s)#(?=\d)/g, '$1') };
}
