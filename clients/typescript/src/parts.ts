/** Creates the parts of a client, and connects them to each other. */
import { HandshakeError } from "./base/errors.js";
import { Events } from "./events.js";
import { Groups, type GroupsOwner } from "./groups/groups.js";
import { Inbox } from "./groups/inbox.js";
import { JoinRetries } from "./groups/join_retries.js";
import { Watchers } from "./groups/presence.js";
import {
  Connection,
  type ConnectionOwner,
  type SocketEnd,
} from "./link/connection.js";
import { Refreshes } from "./link/refreshes.js";
import { Renewal } from "./link/renewal.js";
import { Session } from "./link/session.js";
import { Urls } from "./link/urls.js";
import { Reporter } from "./reporter.js";
import type { Request } from "./requests/request.js";
import { Requests } from "./requests/requests.js";
import { Tombstones } from "./requests/tombstones.js";
import { Router } from "./router.js";
import type { Settings } from "./settings.js";
import { Journal } from "./stores/journal.js";
import { Streams } from "./streams/streams.js";
import type { Downstream, Response, Upstream } from "./wire/frames.js";
import { Subscriptions } from "./workers/subscriptions.js";

/** What the parts need from the session's life cycle, and what they tell it. */
export interface PartsOwner {
  sendOnce(frame: Upstream): void;
  acknowledge(sequenceId: number): void;
  onResumed(): void;
  onFrame(frame: Downstream, bytes: number): void;
  onSocketEnd(end: SocketEnd): void;
  onRefused(error: Error): void;
  onUrlError(error: Error): void;
  onInvalidUrl(error: unknown): void;
  onForeignUrl(): void;
}

export class Parts {
  readonly settings: Settings;
  readonly events = new Events();
  readonly reporter = new Reporter(this.events);
  readonly journal: Journal;
  readonly connection: Connection;
  readonly session: Session;
  readonly renewal: Renewal;
  readonly refreshes: Refreshes;
  readonly urls: Urls;
  readonly requests: Requests;
  readonly tombstones: Tombstones;
  readonly inbox: Inbox;
  readonly groups: Groups;
  readonly joinRetries: JoinRetries;
  readonly watchers: Watchers;
  readonly streams: Streams;
  readonly subscriptions: Subscriptions;
  readonly router: Router;
  readonly #owner: PartsOwner;

  constructor(settings: Settings, owner: PartsOwner) {
    const onError = (error: Error) => this.events.emit("error", error);
    const journal = new Journal(settings.store, settings.isStoreGiven, onError);
    this.#owner = owner;
    this.settings = settings;
    this.journal = journal;
    this.connection = this.#newConnection();
    this.session = new Session(journal, this.connection, settings.protocol);
    this.renewal = this.#newRenewal();
    this.refreshes = new Refreshes(this.renewal);
    this.urls = this.#newUrls();
    this.requests = new Requests(
      journal,
      {
        send: (frame, isRepeat) => this.connection.send(frame, isRepeat),
        measure: (frame) => this.session.codec.measure(frame),
        messageBytesMax: () => this.session.messageBytesMax,
        intercept: (request, response) =>
          this.joinRetries.intercept(request, response),
        onOutcome: (request, response) => this.#onOutcome(request, response),
      },
      settings.maxOutstanding,
    );
    this.tombstones = new Tombstones(this.session, this.requests);
    this.inbox = new Inbox(journal, {
      acknowledge: (sequenceId) => this.#owner.acknowledge(sequenceId),
      onBacklog: (backlog) => this.events.emit("backlog", backlog),
      clientId: () => this.session.clientId,
      onSkipped: (places) => this.groups.skipTo(places),
      onDropped: (group, reason) => this.groups.onMissed(group, reason),
    });
    this.groups = this.#newGroups();
    this.joinRetries = new JoinRetries(
      this.requests,
      this.groups,
      this.renewal,
    );
    this.watchers = new Watchers(this.groups);
    this.streams = new Streams(journal, this.requests, (frame) =>
      this.#owner.sendOnce(frame),
    );
    this.subscriptions = new Subscriptions(journal, this.requests, onError);
    this.router = this.#newRouter();
  }

  /**
   * An application that acknowledges messages itself has declared that it reads
   * them.
   */
  allowUnread(): void {
    if (this.settings.acknowledge === "received") this.inbox.allowUnread();
  }

  #onOutcome(request: Request, response: Response): void {
    this.router.onOutcome(request, response);
    if (this.settings.acknowledge !== "processed") return;
    // The store must know that a stored join's rewind has counted before any of it
    // is committed.
    if (response.rewound && !request.isRejoin) {
      this.router.holdUntil(this.journal.flush());
    }
  }

  #newConnection(): Connection {
    const owner: ConnectionOwner = {
      target: (failures) => this.urls.target(failures),
      onResumed: () => this.#owner.onResumed(),
      onFrame: (frame, bytes) => this.#owner.onFrame(frame, bytes),
      onSent: (frame, repeat) => this.reporter.onSent(frame, repeat),
      onEnd: (end) => this.#owner.onSocketEnd(end),
      onSwapFailed: (end) => this.renewal.onSwapFailed(end),
      onError: (error) => this.#owner.onUrlError(error),
      onStuck: (error) => this.#owner.onRefused(error),
      ageRequests: () => this.requests.age(),
      isRepeating: () => this.requests.isRepeating,
      largestBytes: () => this.requests.largestBytes,
    };
    const { responseTimeoutMs, transport } = this.settings;
    return new Connection(owner, responseTimeoutMs, transport);
  }

  #newGroups(): Groups {
    const isConsumer = this.settings.acknowledge === "processed";
    const owner: GroupsOwner = {
      onMessage: (frame, _, gaps) =>
        this.inbox.push(this.router.toGroupMessage(frame, gaps)),
      onGap: (gap, isShown) => {
        // A watermark must not pass a gap that the store does not know.
        if (isConsumer) this.router.holdUntil(this.journal.flush());
        return this.reporter.onGap(gap, isShown);
      },
    };
    return new Groups(
      this.journal,
      this.requests,
      this.inbox,
      owner,
      isConsumer,
    );
  }

  #newRenewal(): Renewal {
    return new Renewal({
      askForUrl: () => this.urls.ask(),
      swap: () => this.connection.swap(),
      closeSocket: (reason) => this.connection.closeSocket(reason),
      nextRequestId: () => this.requests.nextId,
      onRenewed: (url, frame) => {
        const { groups = [], removals } = frame;
        this.session.claim(url);
        const hasLostRights = this.session.noteRemovals(removals);
        this.groups.onRenewed(frame, hasLostRights);
        this.events.emit("renewed", { groups });
        this.groups.reportGaps();
      },
      onRefused: (reason) =>
        this.#owner.onRefused(new HandshakeError(401, reason)),
      onError: (error) => this.#owner.onUrlError(error),
    });
  }

  #newRouter(): Router {
    return new Router(this, {
      onPause: (error) => this.events.emit("error", error),
      resume: () => this.connection.restart("there is room for messages"),
    });
  }

  #newUrls(): Urls {
    return new Urls(this.settings, this.session, this.renewal, {
      sequenceIds: () => this.inbox,
      onInvalid: (error) => this.#owner.onInvalidUrl(error),
      onForeign: () => this.#owner.onForeignUrl(),
      onError: (error) => this.#owner.onUrlError(error),
    });
  }
}
