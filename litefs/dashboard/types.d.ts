// The responses that the page reads. litefs/platform/api describes each field.

export type Health = "healthy" | "degraded" | "down";
export type Role = "local" | "read" | "write" | "admin";

export interface Problem {
  kind: string;
  state: Health;
  text: string;
  sinceMs: number | null;
  nodes: string[];
  databases: string[];
}

export interface Finding {
  id: string;
  severity: "danger" | "warning";
  nodes: string[];
  problem: string;
  reason: string;
  fix: string;
}

export interface Counters {
  commitCount: number;
  sentBytes: number;
  waitCount: number;
  waitUs: number;
  requestCount?: number;
  errorCount?: number;
  forwardedCount?: number;
  requestUs?: number;
}

/** A node at one moment. */
export interface Reading {
  lagMs: number | null;
  tripMs: number | null;
  counters?: Counters | undefined;
}

/** All nodes at one moment, by id. */
export interface Frame {
  timeMs: number;
  /** Whether the nodes have recorded it by themselves. */
  isPast: boolean;
  nodes: Map<string, Reading>;
}

export interface Program {
  name: string;
  isBackground: boolean;
  ifPrimary: boolean;
  phase: "running" | "restarting" | "done" | "waiting";
  forMs: number;
  failureCount: number;
  failure: string | null;
}

export interface NodeRow {
  id: string;
  hostname: string;
  url: string;
  region: string;
  role: "primary" | "voter" | "follower" | "unreachable" | "stranger";
  votes: boolean;
  standsBy: boolean;
  asleep?: { countedMs: number; asleepMs: number };
  isWitness: boolean;
  maySleep?: boolean;
  /** Only a node that has told its own status has one. */
  protection: string | null;
  handoff?: { obstacle: string | null; nextMove: string | null };
  version: string | null;
  lagMs: number | null;
  roundTripMs: number | null;
  primaryRoundTripMs: number | null;
  freeBytes?: number;
  files?: { isOn: boolean; count: number; bytes: number };
  illness?: { cause: string; why: string };
  error: string | null;
  counters?: Counters;
  programs?: Program[];
  release?: {
    id: string;
    stage: "current" | "deploying" | "failed" | "forwarding" | "standing_in" | "waiting";
    isMigrating: boolean;
    isBooting: boolean;
  };
  readings?: (Reading & { msAgo: number })[];
}

export interface Copy {
  node: string;
  hostname: string;
  pos: string | null;
  behind: number | null;
  lagMs: number | null;
  differs: boolean;
}

export interface Database {
  name: string;
  durability: string | null;
  bytes: number | null;
  copies: Copy[];
}

export interface Backup {
  url: string;
  isEncrypted: boolean;
  problem: string | null;
  isStarting: boolean;
  databaseCount: number;
  waitingCount: number;
  behindMs: number;
  uploadedMs: number | null;
  verifiedMs: number | null;
}

export interface Deploy {
  release: string;
  node: string;
  beganMs: number;
  endedMs: number;
  outcome: "served" | "failed" | "interrupted" | "restored" | "unfinished";
  hasMigrated: boolean;
  isRollback: boolean;
  why: string;
}

export interface Status {
  verdict: { state: Health; problems: Problem[] };
  timeMs: number;
  lease: "static" | "raft";
  clusterID: string | null;
  epoch: number;
  durability: string | null;
  failureTolerance: number | null;
  findings: Finding[];
  backup?: Backup;
  releases?: { records: Deploy[]; open: { record: Deploy } | null };
  asked: string;
  primary: string | null;
  nodes: NodeRow[];
  departed: { id: string; region: string }[];
  missing?: { id: string; hostname: string; region: string }[];
  databases: Database[];
  databaseCounts: { all: number; matching: number; behind: number; bytes?: number };
  home?: {
    region: string;
    sources: { region: string; count: number; writeCount: number }[];
    meanMs: number | null;
    betterRegion: string | null;
    savedMs: number | null;
  };
  pages?: { page: string; runs: string; why: string; count: number; forwardedCount: number }[];
  pageGaps?: string[];
}

export interface Lost {
  node: string;
  database: string;
  entry: string;
  count: number | null;
  isExact: boolean;
  first: string | null;
  last: string;
}

export interface Incident {
  id: string;
  kind: string;
  title: string;
  beganMs: number;
  endedMs: number | null;
  nodes: string[];
  writesStoppedMs: number | null;
  commitGapMs: number | null;
  pagesStoppedMs?: number | null;
  impact: string;
  lost: Lost[];
  advice: string;
  timeline: { timeMs: number; node: string; text: string }[];
}

export interface Incidents {
  timeMs: number;
  unreached: string[];
  incidents: Incident[];
}

export interface Line {
  no: number;
  timeMs: number;
  source: "program" | "error" | "warning" | "info";
  text: string;
}

export interface Logs {
  node: string;
  hasPrograms: boolean;
  isTerminal: boolean;
  health: string | null;
  lines: Line[];
}

/** What a source sent last, and why the last request failed, if it did. */
export interface Fetched<T> {
  value?: T;
  error?: string;
  /** When the value was requested, by `performance.now`. */
  askedAt?: number;
}

/** One point of the charts. `null` is a value that nobody measured. */
export interface Sample {
  timeMs: number;
  commits: number | null;
  bytes: number | null;
  lagMs: number | null;
  waitMs: number | null;
  tripMs: number | null;
  requests: number | null;
  errors: number | null;
  responseMs: number | null;
  forwarded: number | null;
}

/** Everything that the views draw. */
export interface State {
  status: Fetched<Status>;
  incidents: Fetched<Incidents>;
  logs: Fetched<Logs>;
  frames: Frame[];
  role: Role | null;
  /** The text of the search field on the present view. */
  search: string;
  logSource: string;
}

export type Child = Node | string | false | null | undefined | Child[];
