// Types of the console's pages and of the admin API responses that it uses.

import type { Child } from './lib/dom.js';

/** A page of the console. `pages/index.js` lists them. */
export interface Page {
  /** Route name, as in `#/NAME`. */
  name: string;
  title: string;
  /** Icon name in `lib/icons.js`. Defaults to the page's name. */
  icon?: string;
  /** Returns the count shown next to the page in the menu. */
  count?(status: Status): number | undefined;
  /** Returns results for the "Go to …" palette. */
  search?(text: string): Found[];
  /** Renders the page and keeps it up to date until `signal` is aborted. */
  open(root: HTMLElement, context: Context): void | Promise<void>;
}

export interface Context {
  /** Route segments after the page's name: `['a']` in `#/members/a`. */
  path: string[];
  params: URLSearchParams;
  signal: AbortSignal;
  /** Sets the heading, which defaults to the page's title. */
  heading(...parts: Child[]): void;
  /** Sets the buttons beside the heading. */
  actions(...parts: Child[]): void;
}

export interface Found {
  title: string;
  href: string;
  hint?: string;
  icon?: string;
}

export interface ErrorInfo {
  code: string;
  message: string;
  hint?: string;
  call?: string;
  may_have_run?: boolean;
}

export interface Payload {
  encoding: 'json' | 'text' | 'base64';
  payload: any;
  text?: string | null;
  /** Size of the whole content, if this is a preview. */
  bytes?: number;
}

export interface Task {
  name: string;
  state: string;
  restarts: number;
  last_failure?: string;
}

/** The only row of the live view `node`. */
export interface Status {
  name: string;
  /** The certified scope, or else the name that other nodes see. Only the live view has it. */
  label?: string;
  id: string;
  version: string;
  pid: number;
  started_ms: number;
  listen: string[];
  advertise: string[];
  doors?: GatewayListener[];
  clients: number;
  realms: string[];
  health: string;
  mesh: 'joined' | 'alone' | 'left';
  access?: Access;
  reachability?: Reachability;
  relays?: string[];
  observed?: string[];
  reservations?: number;
  usage?: { period_s: number, traffic: Record<string, number>, internet: number, disk: Record<string, number> };
  join_failure?: string;
  cut_off?: string;
  members: number;
  connections: number;
  routing_contacts: number;
  subscriptions: number;
  registrations: number;
  state?: any;
  tasks: Task[];
}

export type Reachability = 'local' | 'public' | 'private';

export type Path = 'direct' | 'relayed' | 'tunnelled';

/** The mesh's admission settings. */
export interface Access {
  closed: boolean;
  name?: string;
  holds_key: boolean;
  key_locked: boolean;
  /** Ids of the other nodes that hold the authority's key. */
  holders: string[];
}

/** Response of `POST /v1/mesh/tickets`. */
export interface NewTicket {
  ticket: string;
  id: string;
  addrs: string[];
  /** The elements of `addrs` that belong to relays. */
  relay_addrs?: string[];
  /** Whether the ticket has no address that works from the internet. */
  private?: boolean;
  hosts?: string[];
}

/** A row of the live view `certificates`. */
export interface Certificate {
  roles: string[];
  expires_ms: number;
}

/** A gateway listener. */
export interface GatewayListener {
  key: string;
  addr: string;
}

/** A row of the live view `gateways`. */
export interface Client {
  node: string;
  user: string;
  client: string;
  connection?: number;
  protocol: 'mqtt' | 'http' | 'websocket' | '';
  version?: string;
  from?: string;
  since_ms: number;
  received: number;
  sent: number;
  refused: number;
  paused_ms: number;
  queued: number;
  queued_bytes: number;
  dropped: number;
  subscriptions: number;
  patterns: { pattern: string; group?: string; qos: number; filter?: string }[];
  keep_alive_s?: number;
  session_expiry_s?: number;
  will?: { topic: string; bytes: number; qos: number; retain: boolean; delay_s: number };
}

/** Response of `/v1/gateways/clients`. Without clients, also the row of the view `gateways` with the empty key. */
export interface MeshClients {
  clients: Client[];
  gateways: { node: string; error?: ErrorInfo }[];
  lookup_error?: ErrorInfo;
}

/** A row of the live view `durable`. */
export interface Backlog {
  name: string;
  realm: string;
  node: string;
  local: boolean;
  patterns: string[];
  messages: number;
  bytes: number;
  age_s: number | null;
  dropped: number;
  parked?: string;
  state: 'active' | 'idle' | 'absent' | 'full' | 'expired';
}

/** A row of the live view `links`. */
export interface MeshLink {
  name: string;
  with: string;
  trouble?: string;
  standby: boolean;
  warning?: string;
  sent: number;
  received: number;
  calls: number;
  waiting: number;
  dropped: number;
  refused: number;
}

/** A row of the live view `members`. */
export interface Member {
  id: string;
  name?: string;
  /** The certified scope, or else the name. */
  label?: string;
  scope?: string;
  addrs: string[];
  state: 'alive' | 'suspect' | 'dead' | 'left';
  since_ms: number;
  incarnation: number;
  tags: Record<string, string>;
  is_self: boolean;
  certificate?: 'revoked' | 'missing';
  /** Null if the member runs a release without relays. */
  reachability?: Reachability | null;
  site?: string | null;
  relays?: string[];
  is_relay?: boolean;
  /** Null if the member is not connected. */
  path?: Path | null;
  via?: string | null;
  is_silent?: boolean;
  path_reason?: string | null;
  version?: string | null;
}

/** A row of the live view `peers`. */
export interface Peer {
  id: string;
  remote: string;
  rtt_us: number;
  direction: 'in' | 'out';
  frames_sent: number;
  frames_received: number;
  agent: string;
}

/** A row of the live view `directory`. */
export interface Bucket {
  shared_bits: number;
  contacts: { id: string; seen_ms: number; rtt_us?: number }[];
  waiting: number;
}

/** Response of `GET /v1/lookup`. */
export interface Lookup {
  key: string;
  questions: LookupQuestion[];
  records: { announcer: string; addrs: string[]; sequence: number; value_bytes: number }[];
  records_estimate: number;
  took_us: number;
}

export interface LookupQuestion {
  round: number;
  asked_us: number;
  asked: string;
  shared_bits: number;
  answer: { outcome: 'answered'; contacts: number; records: number } | { outcome: 'failed' | 'unanswered' };
  took_us?: number;
}

/** A row of the live view `events`. `fields` may contain untrusted text. */
export interface NodeEvent {
  number: number;
  at_ms: number;
  layer: string;
  event: string;
  level: 'debug' | 'info' | 'warn' | 'error';
  text: string;
  fields: Record<string, string>;
}

/** A row of the live view `health`. */
export interface HealthCheck {
  name: string;
  status: 'ok' | 'warning' | 'failed';
  message: string;
  mend?: string;
}

/** A row of the live view `topics REALM PATTERN`. */
export interface TopicInUse extends Payload {
  topic: string;
  name: string;
  levels: string[];
  messages: number;
  at_ms: number;
  publisher: string;
  retained?: boolean;
  retained_ms?: number;
  bytes: number;
  truncated?: boolean;
  headers?: Record<string, string>;
}

/** Totals of the `topics` view, stored in the row with the empty key. */
export interface TopicsSeen {
  messages: number;
  lost: number;
  forgotten: number;
  retained_omitted: number;
  retained_failed: number;
}

/** A message of `GET /v1/previews`. */
export interface Preview extends Payload {
  topic: string;
  name: string;
  publisher: string;
  sequence?: number;
  at_ms?: number;
  retained: boolean;
  live: boolean;
  bytes: number;
  truncated?: boolean;
  headers?: Record<string, string>;
}

/** Response of `POST /v1/retained/clear`. */
export interface MatchingCleared {
  matched: number;
  cleared: number;
  examples: string[];
  failed: number;
}

/** A row of the live view `subscriptions`. */
export interface Subscription {
  id: number;
  realm: string;
  pattern: string;
  filter?: string;
  group?: string;
  queued: number;
  delivered: number;
  dropped: number;
}

/** A row of the live view `registrations`. */
export interface Registration {
  procedure: string;
  realm: string;
  in_flight: number;
  concurrency_max: number;
  calls: number;
  errors: number;
}

/** A row of `GET /v1/providers`. */
export interface Provider {
  id: string;
  is_self: boolean;
  description: string;
  concurrency_max: number;
  load: number;
  penalised: boolean;
}

/** A row of the live view `groups`. */
export interface Group {
  realm: string;
  group?: string | null;
  leader?: string | null;
  voters: string[];
  silent: string[];
  learners: string[];
  has_majority: boolean;
  role: string;
  term?: number | null;
  last?: number | null;
  applied?: number | null;
  foreign?: { group: string; node: string; kinship: string } | null;
  recovering: boolean;
  grants_in_ms?: number | null;
  stopped?: string | null;
  unkept?: string | null;
}

/** A row of the live view `elections`. */
export interface Election {
  election: string;
  leader: string;
  value: Payload;
  token: string;
  waiting: number;
}

/** A row of the live view `locks`. */
export interface Lock {
  lock: string;
  mode: string;
  holder: string;
  holders: number;
  waiting: number;
}

/** A row of the live view `logs`. */
export interface Log {
  log: string;
  first: number;
  next: number;
  bytes: number;
  retention: { entries?: number | null; bytes?: number | null; age_ms?: number | null };
}

/** A line of `GET /v1/logs/tail`. */
export interface LogEntry extends Payload {
  offset: number;
  at_ms: number;
}

/** Content of a shared state object. The kind determines which field is set. */
export interface StateContent extends Partial<Payload> {
  values?: Payload[];
  count?: number;
  elements?: Payload[];
  fields?: ({ field: string; kind: string } & StateContent)[];
}

export interface StateObject extends StateContent {
  name: string;
  kind: string;
  bytes: number;
}

/** Response of `GET /v1/authz/explain`. */
export interface Explanation {
  allowed: boolean;
  reason: string;
  rules: { section: string; right: string; value: string; source: string }[];
}

/** A row of the live view `plugins`, and the response of `GET /v1/plugins/{name}`. */
export interface Plugin {
  name: string;
  version: number;
  module: string;
  module_bytes: number;
  previous_module: string | null;
  deployed_by: string;
  mesh_wide: boolean;
  spec: PluginSpec;
  /** By node id. */
  nodes: Record<string, PluginStatus>;
  /** By node id. */
  conditions: Record<string, PluginCondition>;
}

export interface PluginSpec {
  on: string[];
  serve: string[];
  validate: string[];
  every_ms: number | null;
  tags: Record<string, string>;
  /** The live view has a placeholder for each value. */
  settings: Record<string, string>;
  durable: boolean;
  local: boolean;
  single: boolean;
  errors: string | null;
}

export type PluginCondition = 'running' | 'standby' | 'starting' | 'outdated' | 'failed' | 'failing' | 'offline';

export interface PluginStatus {
  node_name: string;
  version: number | null;
  error: string | null;
  failing?: string;
  /** Only known for the node that serves the console. */
  counts: PluginCounts | null;
}

export interface PluginCounts {
  inputs: number;
  outputs: number;
  errors: number;
  dropped: number;
}

export interface PluginLogLine {
  time_ms: number;
  level: 'debug' | 'info' | 'warning' | 'error';
  text: string;
}

/** Response of `POST /v1/trace/publish` and `POST /v1/trace/call`. */
export interface Trace {
  name: string;
  realm: string;
  dry_run: boolean;
  outcome: 'arrived' | 'partly' | 'lost' | 'nobody';
  summary: string;
  /** Ordered from most to least likely. */
  reasons: TraceReason[];
  steps: TraceStep[];
  nodes: TraceNode[];
  members: number;
  asked: number;
  reply?: Payload & { took_us: number };
  error?: ErrorInfo;
  took_us: number;
  /** Absent if the plugins could not be listed in time. */
  plugins?: TracedPlugin[];
}

export interface TracedPlugin {
  name: string;
  option: 'on' | 'validate' | 'serve';
  pattern: string;
  status: string;
  problems: string[];
}

export type TraceCause = 'name' | 'filter' | 'right' | 'realm' | 'full' | 'dead' | 'alone' | 'handler' | 'nobody' | 'other';

export interface TraceReason {
  cause: TraceCause;
  text: string;
  mend?: string;
  node?: string;
  /** An existing name or realm to try instead. */
  instead?: string;
}

export interface TraceStep {
  what: 'check' | 'lookup' | 'ask' | 'deliver' | 'call';
  at_us: number;
  took_us: number;
  node?: string;
  text: string;
  ok: boolean;
}

export interface TraceNode {
  id: string;
  name?: string;
  is_self: boolean;
  rtt_us?: number;
  note?: string;
  entries: { name: string; realm: string; filter?: string; group?: string; waiting: number; lost: number; cause?: TraceCause }[];
}

/** A row of the live view `survey REALM`: a node with its subscriptions and procedures. */
export interface SurveyedNode {
  node: string;
  /** The reason why the node did not report its entries. */
  silent?: string;
  entries: SurveyEntry[];
  /** Whether `entries` may be truncated. */
  cut: boolean;
}

/** A subscription or a procedure. */
export interface SurveyEntry {
  name: string;
  procedure: boolean;
  description?: string;
  filter?: string;
  group?: string;
  waiting: number;
  lost: number;
  full: boolean;
}

/** A row of the list of sites. The map's sites are groups of members instead. */
export interface FleetSite {
  id: string;
  name: string | null;
  is_self: boolean;
  state: 'alive' | 'suspect' | 'missing' | 'left' | 'revoked';
  last_seen_ms: number | null;
  last_seen_is_approximate: boolean;
  version: string | null;
  address: string | null;
  path: string | null;
  via: string | null;
  backlog: { messages: number; bytes: number };
  health: string | null;
  failed_checks: string[];
  outbox: { messages: number; bytes: number } | null;
  failing_plugins: string[];
  /** This and the next four are absent if the console shows a site with an older release. */
  tags?: Record<string, string>;
  disk_free_bytes?: number | null;
  memory_free_bytes?: number | null;
  clients?: number | null;
  lost_messages?: number | null;
  session_messages?: number | null;
  reported_ms: number | null;
  last_message_ms?: number | null;
  scope?: string | null;
  settings?: 'pending' | 'current' | 'refused' | 'rolled_back' | null;
  settings_problem?: string | null;
  own_keys?: Record<string, string>;
  is_being_replaced?: boolean;
  is_server?: boolean;
  clones?: { description: string }[];
  /** Never set in the live view. */
  error: string | null;
}

/** Response of `GET /v1/logs/usage`. */
export interface LogUsage {
  log: string;
  bytes: number;
  oldest_ms: number | null;
  /** The time that the log covers, such as `3.2 days`. */
  holds: string;
  per_site: boolean;
  sites: { site: string; entries: number; bytes: number; oldest_ms: number | null; is_full: boolean }[];
}

/** An element of `GET /v1/fleet/users`. */
export interface FleetUser {
  name: string;
  site_count: number;
  /** The first of those sites. */
  sites: string[];
}

export interface SiteRetired {
  subscriptions: { name: string; messages: number }[];
  sessions: number;
  session_messages: number;
  everywhere: boolean;
}

/** An element of `GET /v1/sites/{site}/devices`. */
export interface Device {
  client: Client;
  last_message_ms: number | null;
}

/** Response of `GET /v1/fleet/sites/{name}`. The values are TOML. */
export interface SiteSettings {
  version: number;
  settings: Record<string, string>;
  users: string[];
}

/** An element of `GET /v1/fleet/boards`. */
export interface WaitingBoard {
  id: string;
  name: string;
  address: string;
  asked_ms: number;
  is_name_taken: boolean;
}

/** A message from `GET /v1/logs/history`, with the time of its publication. */
export interface CapturedReading extends Payload {
  offset: number;
  topic: string;
  publisher: string;
  at_ms: number;
  isUncertain: boolean;
}
