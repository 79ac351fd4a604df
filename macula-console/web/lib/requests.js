// Describes the requests to the admin API that events name.

/** Each request's method and path, and what it asks for. @type {[RegExp, string][]} */
const PURPOSES = [
  [/^PUT fleet$/, 'apply a fleet file'],
  [/^PUT assignment$/, 'apply its part of the fleet file'],
  [/^PUT fleet\/approvals\//, 'approve a board'],
  [/^(PUT|POST) fleet\/replacements\//, 'replace a board'],
  [/^DELETE fleet\/replacements\//, 'cancel a board’s replacement'],
  [/^POST sites\/.*\/rename$/, 'rename a site'],
  [/^POST sites\/.*\/retire$/, 'retire a site'],
  [/^POST sites\/.*\/adopt$/, 'adopt a site’s clone'],
  [/^\w+ config\b/, 'change its configuration'],
  [/^PATCH tags$/, 'change its tags'],
  [/^POST restart$/, 'restart'],
  [/^PUT users$/, 'set a user’s password'],
  [/^DELETE users$/, 'remove a user'],
  [/^DELETE (gateways\/)?clients$/, 'disconnect clients'],
  [/^PUT authz\/deployment$/, 'deploy a policy'],
  [/^DELETE authz\/deployment$/, 'withdraw the policy'],
  [/^POST publish/, 'publish a message'],
  [/^\w+ retained\b/, 'clear retained values'],
  [/^POST call/, 'call a procedure'],
  [/^\w+ plugins\//, 'change a plugin'],
  [/^\w+ logs\//, 'change a log'],
  [/^\w+ durable\//, 'change a durable subscription'],
  [/^DELETE outbox$/, 'discard a backlog'],
  [/^DELETE losses$/, 'clear its list of losses'],
  [/^POST state\//, 'change shared state'],
  [/^\w+ mesh\b/, 'change the mesh’s access'],
];

/** The query parameters that name what a request concerns. */
const SUBJECTS = ['name', 'user', 'client', 'topic', 'pattern'];

/**
 * Returns what a request asks for and the name that it concerns, or `undefined` if it is unknown.
 * @param {string} request its method, path and main fields, as in `PUT /v1/users name="anna"`
 */
export function purposeOf(request) {
  const [, method, path, query] = /^(\w+) \/v1\/([^? ]*)\??(\S*)/.exec(request) ?? [];
  const text = PURPOSES.find(([pattern]) => pattern.test(`${method} ${path}`))?.[1];
  const inBody = / (\w+)="([^"\\]*)"/.exec(request)?.slice(1);
  const [field, value] = inBody ?? [...new URLSearchParams(query)].find(([name]) => SUBJECTS.includes(name)) ?? [];
  return text ? { text, field, value } : undefined;
}
