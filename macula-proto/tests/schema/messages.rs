// @generated from the files in `macula-proto/proto` by `cargo xtask wire`.
macro_rules! with_all_messages {
    ($callback:ident) => {
        $callback! {
            Signed { (1, "body", false, "TYPE_BYTES", ""), (2, "public_key", false, "TYPE_BYTES", ""), (3, "signature", false, "TYPE_BYTES", "") }
            Contact { (1, "id", false, "TYPE_BYTES", ""), (2, "addrs", false, "TYPE_BYTES", "") }
            Hello { (1, "signed", false, "TYPE_MESSAGE", "Signed") }
            HelloBody { (1, "major", false, "TYPE_UINT32", ""), (2, "minor_min", false, "TYPE_UINT32", ""), (3, "minor_max", false, "TYPE_UINT32", ""), (4, "capabilities", false, "TYPE_UINT64", ""), (5, "realms", true, "TYPE_STRING", ""), (6, "contact", false, "TYPE_MESSAGE", "Contact"), (7, "agent", false, "TYPE_STRING", ""), (8, "binding", false, "TYPE_BYTES", ""), (9, "instance", false, "TYPE_UINT64", ""), (10, "age_ms", false, "TYPE_UINT64", "") }
            Welcome { (1, "refusal", false, "TYPE_UINT32", ""), (2, "reason", false, "TYPE_STRING", "") }
            LaneOpen { (1, "lane", false, "TYPE_UINT32", "") }
            GoAway { (1, "code", false, "TYPE_UINT32", "") }
            Ping {  }
            SwimPacket { (1, "sequence", false, "TYPE_UINT64", ""), (2, "target", false, "TYPE_BYTES", ""), (3, "updates", true, "TYPE_MESSAGE", "SwimUpdate") }
            SwimUpdate { (1, "alive", false, "TYPE_MESSAGE", "Signed"), (2, "leave", false, "TYPE_MESSAGE", "Signed"), (3, "suspect", false, "TYPE_MESSAGE", "Signed"), (4, "dead", false, "TYPE_MESSAGE", "Signed"), (5, "doubt", false, "TYPE_MESSAGE", "SwimDoubt") }
            SuspectBody { (1, "id", false, "TYPE_BYTES", ""), (2, "incarnation", false, "TYPE_UINT64", "") }
            SwimDoubt { (1, "id", false, "TYPE_BYTES", ""), (2, "incarnation", false, "TYPE_UINT64", "") }
            AliveBody { (1, "incarnation", false, "TYPE_UINT64", ""), (2, "contact", false, "TYPE_MESSAGE", "Contact"), (3, "tags", true, "TYPE_MESSAGE", "SwimTag"), (4, "instance", false, "TYPE_UINT64", ""), (5, "unix_ms", false, "TYPE_UINT64", "") }
            SwimTag { (1, "key", false, "TYPE_STRING", ""), (2, "value", false, "TYPE_STRING", "") }
            LeaveBody { (1, "incarnation", false, "TYPE_UINT64", ""), (2, "unix_ms", false, "TYPE_UINT64", "") }
            SwimSync { (1, "buckets", true, "TYPE_FIXED64", ""), (2, "digest", true, "TYPE_MESSAGE", "SwimBucket"), (3, "updates", true, "TYPE_MESSAGE", "SwimUpdate"), (4, "wants", false, "TYPE_BYTES", ""), (5, "last", false, "TYPE_BOOL", ""), (6, "step", false, "TYPE_UINT32", "") }
            SwimBucket { (1, "index", false, "TYPE_UINT32", ""), (2, "complete", false, "TYPE_BOOL", ""), (3, "entries", false, "TYPE_BYTES", "") }
            DhtRecord { (1, "key", false, "TYPE_BYTES", ""), (2, "announcer", false, "TYPE_MESSAGE", "Contact"), (3, "value", false, "TYPE_BYTES", ""), (4, "sequence", false, "TYPE_UINT64", ""), (5, "issued_unix_ms", false, "TYPE_UINT64", ""), (6, "ttl_ms", false, "TYPE_UINT32", ""), (7, "withdrawn", false, "TYPE_BOOL", ""), (8, "lasting", false, "TYPE_BOOL", ""), (9, "life", false, "TYPE_FIXED64", "") }
            DhtFind { (1, "sender", false, "TYPE_MESSAGE", "Contact"), (2, "key", false, "TYPE_BYTES", ""), (3, "records", false, "TYPE_BOOL", ""), (4, "watch_ms", false, "TYPE_UINT32", ""), (5, "after", false, "TYPE_BYTES", "") }
            DhtFound { (1, "contacts", true, "TYPE_MESSAGE", "Contact"), (2, "records", true, "TYPE_MESSAGE", "Signed"), (3, "estimate", false, "TYPE_UINT32", ""), (4, "more", false, "TYPE_BOOL", ""), (5, "watching", false, "TYPE_BOOL", ""), (6, "unix_ms", false, "TYPE_UINT64", "") }
            DhtStore { (1, "sender", false, "TYPE_MESSAGE", "Contact"), (2, "records", true, "TYPE_MESSAGE", "Signed") }
            DhtStored { (1, "outcomes", true, "TYPE_MESSAGE", "DhtStoreOutcome"), (2, "told", true, "TYPE_BYTES", ""), (3, "lapsed", true, "TYPE_BYTES", "") }
            DhtStoreOutcome { (1, "refusal", false, "TYPE_UINT32", ""), (2, "newer", false, "TYPE_MESSAGE", "Signed") }
            DhtNotify { (1, "sender", false, "TYPE_MESSAGE", "Contact"), (2, "records", true, "TYPE_MESSAGE", "Signed") }
            DhtNotified { (1, "unwatched", true, "TYPE_BYTES", "") }
            DhtTable { (1, "contacts", true, "TYPE_MESSAGE", "Contact") }
            Publish { (1, "realm", false, "TYPE_STRING", ""), (2, "topic", false, "TYPE_STRING", ""), (3, "publisher", false, "TYPE_BYTES", ""), (4, "epoch", false, "TYPE_UINT64", ""), (5, "sequence", false, "TYPE_UINT64", ""), (6, "content_type", false, "TYPE_STRING", ""), (7, "headers", true, "TYPE_MESSAGE", "PublishHeader"), (8, "wait_millis", false, "TYPE_UINT32", ""), (9, "groups", true, "TYPE_STRING", ""), (10, "grouped", false, "TYPE_BOOL", ""), (11, "handed_over", false, "TYPE_BOOL", ""), (12, "acknowledge", false, "TYPE_UINT64", ""), (14, "retained", false, "TYPE_UINT64", ""), (13, "places", true, "TYPE_MESSAGE", "TreePlace"), (15, "apart", false, "TYPE_BOOL", ""), (16, "number", false, "TYPE_UINT32", ""), (17, "outbox_position", false, "TYPE_BYTES", "") }
            TreePlace { (1, "pattern", false, "TYPE_STRING", ""), (2, "run", false, "TYPE_FIXED64", ""), (3, "number", false, "TYPE_UINT64", ""), (4, "since", false, "TYPE_UINT64", ""), (5, "continued", false, "TYPE_BOOL", "") }
            TreeMessage { (1, "signed", false, "TYPE_MESSAGE", "Signed"), (2, "hops", false, "TYPE_UINT32", ""), (3, "answer", false, "TYPE_BOOL", "") }
            TreeBody { (1, "place", false, "TYPE_MESSAGE", "TreePlace"), (2, "publish", false, "TYPE_BYTES", ""), (3, "payload_sha256", false, "TYPE_BYTES", "") }
            TreeSpan { (1, "origin", false, "TYPE_BYTES", ""), (2, "run", false, "TYPE_FIXED64", ""), (3, "first", false, "TYPE_UINT64", ""), (4, "last", false, "TYPE_UINT64", ""), (5, "late", false, "TYPE_BOOL", ""), (6, "hops", false, "TYPE_UINT32", "") }
            TreeHave { (1, "realm", false, "TYPE_STRING", ""), (2, "pattern", false, "TYPE_STRING", ""), (3, "spans", true, "TYPE_MESSAGE", "TreeSpan") }
            TreeWant { (1, "realm", false, "TYPE_STRING", ""), (2, "pattern", false, "TYPE_STRING", ""), (3, "spans", true, "TYPE_MESSAGE", "TreeSpan"), (4, "graft", false, "TYPE_BOOL", "") }
            TreeLink { (1, "realm", false, "TYPE_STRING", ""), (2, "pattern", false, "TYPE_STRING", ""), (3, "step", false, "TYPE_UINT32", ""), (4, "sender", false, "TYPE_MESSAGE", "Contact"), (5, "others", true, "TYPE_MESSAGE", "Contact") }
            PublishAcks { (1, "epoch", false, "TYPE_UINT64", ""), (2, "taken", true, "TYPE_FIXED64", ""), (3, "lagged", true, "TYPE_FIXED64", ""), (4, "nobody", true, "TYPE_FIXED64", ""), (5, "unwanted", true, "TYPE_FIXED64", ""), (6, "refused", true, "TYPE_FIXED64", ""), (7, "forgotten", true, "TYPE_FIXED64", "") }
            PublishHeader { (1, "name", false, "TYPE_STRING", ""), (2, "value", false, "TYPE_BYTES", "") }
            Interest { (1, "patterns", true, "TYPE_STRING", ""), (2, "conditions", true, "TYPE_MESSAGE", "InterestCondition"), (3, "trees", false, "TYPE_BYTES", ""), (4, "overflow", false, "TYPE_BYTES", ""), (5, "overflow_conditions", true, "TYPE_MESSAGE", "InterestCondition"), (6, "is_fallback", false, "TYPE_BOOL", "") }
            InterestCondition { (1, "pattern", false, "TYPE_UINT32", ""), (2, "filter", false, "TYPE_STRING", ""), (3, "group", false, "TYPE_STRING", "") }
            Retained { (1, "topic", false, "TYPE_STRING", ""), (2, "epoch", false, "TYPE_UINT64", ""), (3, "sequence", false, "TYPE_UINT64", ""), (4, "content_type", false, "TYPE_STRING", ""), (5, "headers", true, "TYPE_MESSAGE", "PublishHeader"), (6, "payload", false, "TYPE_BYTES", ""), (7, "published_unix_ms", false, "TYPE_UINT64", ""), (8, "replaces", true, "TYPE_FIXED64", ""), (9, "realm", false, "TYPE_STRING", ""), (10, "expires_unix_ms", false, "TYPE_UINT64", ""), (11, "gone_unix_ms", false, "TYPE_UINT64", "") }
            KeptValue { (1, "value", false, "TYPE_MESSAGE", "Signed"), (2, "record", false, "TYPE_MESSAGE", "Signed") }
            LargeRetained { (1, "key", false, "TYPE_BYTES", ""), (3, "placeholder", false, "TYPE_BYTES", ""), (32, "value", false, "TYPE_BYTES", ""), (33, "payload_sha256", false, "TYPE_BYTES", ""), (34, "payload_bytes", false, "TYPE_UINT64", "") }
            RetainedIndex { (1, "shards", false, "TYPE_UINT32", ""), (2, "topics", true, "TYPE_STRING", "") }
            Calls {  }
            NumberedCall { (1, "number", false, "TYPE_FIXED64", ""), (2, "timeout_ms", false, "TYPE_UINT32", ""), (3, "call", false, "TYPE_BYTES", ""), (4, "cancelled", false, "TYPE_BOOL", "") }
            NumberedAnswer { (1, "number", false, "TYPE_FIXED64", ""), (2, "result", false, "TYPE_BYTES", ""), (3, "failure", false, "TYPE_BYTES", "") }
            CallHeader { (1, "name", false, "TYPE_STRING", ""), (2, "value", false, "TYPE_STRING", "") }
            Call { (1, "realm", false, "TYPE_STRING", ""), (2, "procedure", false, "TYPE_STRING", ""), (3, "timeout_ms", false, "TYPE_UINT32", ""), (4, "content_type", false, "TYPE_STRING", ""), (5, "headers", true, "TYPE_MESSAGE", "CallHeader"), (6, "idempotent", false, "TYPE_BOOL", ""), (7, "streamed", false, "TYPE_BOOL", ""), (8, "parts", false, "TYPE_BOOL", "") }
            CallPart {  }
            CallResult { (1, "content_type", false, "TYPE_STRING", ""), (2, "headers", true, "TYPE_MESSAGE", "CallHeader"), (3, "load", false, "TYPE_UINT32", ""), (4, "last", false, "TYPE_BOOL", ""), (5, "accepted", false, "TYPE_BOOL", ""), (6, "cache_ms", false, "TYPE_UINT32", "") }
            CallFailure { (1, "code", false, "TYPE_UINT32", ""), (2, "text", false, "TYPE_STRING", ""), (3, "ran", false, "TYPE_BOOL", ""), (4, "handler_code", false, "TYPE_UINT32", ""), (5, "load", false, "TYPE_UINT32", "") }
            ProcedureOffer { (1, "description", false, "TYPE_STRING", ""), (2, "concurrency_max", false, "TYPE_UINT32", ""), (3, "cache_ms", false, "TYPE_UINT32", "") }
            TraceAsk { (1, "realm", false, "TYPE_STRING", ""), (2, "topic", false, "TYPE_STRING", ""), (3, "procedure", false, "TYPE_STRING", "") }
            TraceTold { (1, "refusal", false, "TYPE_STRING", ""), (2, "is_outside", false, "TYPE_BOOL", ""), (3, "entries", true, "TYPE_MESSAGE", "TraceEntry") }
            TraceEntry { (1, "realm", false, "TYPE_STRING", ""), (2, "name", false, "TYPE_STRING", ""), (3, "filter", false, "TYPE_STRING", ""), (4, "group", false, "TYPE_STRING", ""), (5, "waiting", false, "TYPE_UINT64", ""), (6, "lost", false, "TYPE_UINT64", ""), (7, "is_full", false, "TYPE_BOOL", ""), (8, "is_barred", false, "TYPE_BOOL", ""), (9, "is_procedure", false, "TYPE_BOOL", ""), (10, "description", false, "TYPE_STRING", "") }
            LogPlace { (1, "epoch", false, "TYPE_UINT64", ""), (2, "index", false, "TYPE_UINT64", "") }
            ObjectRequest { (1, "session_open", false, "TYPE_MESSAGE", "SessionOpen"), (2, "session_close", false, "TYPE_MESSAGE", "SessionClose"), (3, "election_campaign", false, "TYPE_MESSAGE", "ElectionCampaign"), (4, "election_resign", false, "TYPE_MESSAGE", "ElectionResign"), (5, "lock_acquire", false, "TYPE_MESSAGE", "LockAcquire"), (6, "lock_release", false, "TYPE_MESSAGE", "LockRelease"), (7, "log_open_writer", false, "TYPE_MESSAGE", "LogOpenWriter"), (8, "log_append", false, "TYPE_MESSAGE", "LogAppend"), (9, "log_retain", false, "TYPE_MESSAGE", "LogRetain"), (10, "log_drop", false, "TYPE_MESSAGE", "LogDrop"), (11, "log_append_fenced", false, "TYPE_MESSAGE", "LogAppendFenced"), (12, "log_queue", false, "TYPE_MESSAGE", "LogQueue") }
            SessionOpen { (1, "nonce", false, "TYPE_FIXED64", ""), (2, "ttl_ms", false, "TYPE_UINT64", "") }
            SessionClose { (1, "session", false, "TYPE_MESSAGE", "LogPlace") }
            ElectionCampaign { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "election", false, "TYPE_STRING", ""), (3, "request", false, "TYPE_UINT64", ""), (4, "value", false, "TYPE_BYTES", "") }
            ElectionResign { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "election", false, "TYPE_STRING", ""), (3, "request", false, "TYPE_UINT64", "") }
            LockAcquire { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "lock", false, "TYPE_STRING", ""), (3, "request", false, "TYPE_UINT64", ""), (4, "shared", false, "TYPE_BOOL", ""), (5, "wait", false, "TYPE_BOOL", "") }
            LockRelease { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "lock", false, "TYPE_STRING", ""), (3, "request", false, "TYPE_UINT64", ""), (4, "waiting_only", false, "TYPE_BOOL", "") }
            LogOpenWriter { (1, "log", false, "TYPE_STRING", ""), (2, "nonce", false, "TYPE_FIXED64", "") }
            LogAppend { (1, "log", false, "TYPE_STRING", ""), (2, "writer", false, "TYPE_MESSAGE", "LogPlace"), (3, "sequence", false, "TYPE_UINT64", ""), (4, "entries", false, "TYPE_BYTES", "") }
            LogAppendFenced { (1, "log", false, "TYPE_STRING", ""), (2, "writer", false, "TYPE_MESSAGE", "LogPlace"), (3, "sequence", false, "TYPE_UINT64", ""), (4, "entries", false, "TYPE_BYTES", ""), (5, "token", false, "TYPE_MESSAGE", "LogPlace") }
            LogRetain { (1, "log", false, "TYPE_STRING", ""), (2, "entries", false, "TYPE_UINT64", ""), (3, "bytes", false, "TYPE_UINT64", ""), (4, "age_ms", false, "TYPE_UINT64", "") }
            LogDrop { (1, "log", false, "TYPE_STRING", "") }
            LogQueue { (1, "log", false, "TYPE_STRING", ""), (2, "capture_open", false, "TYPE_MESSAGE", "CaptureOpen"), (3, "capture_append", false, "TYPE_MESSAGE", "CaptureAppend"), (4, "capture_close", false, "TYPE_MESSAGE", "CaptureClose"), (5, "consumer_open", false, "TYPE_MESSAGE", "ConsumerOpen"), (6, "consumer_drop", false, "TYPE_MESSAGE", "ConsumerDrop"), (7, "consumer_pull", false, "TYPE_MESSAGE", "ConsumerPull"), (8, "consumer_settle", false, "TYPE_MESSAGE", "ConsumerSettle"), (9, "consumer_dead_letter", false, "TYPE_MESSAGE", "ConsumerDeadLetter") }
            CaptureOpen { (1, "nonce", false, "TYPE_FIXED64", ""), (2, "floor", false, "TYPE_UINT64", ""), (3, "pattern", false, "TYPE_STRING", "") }
            CaptureAppend { (1, "nonce", false, "TYPE_FIXED64", ""), (2, "first", false, "TYPE_UINT64", ""), (3, "missed", false, "TYPE_UINT64", ""), (4, "entries", false, "TYPE_BYTES", "") }
            CaptureClose { (1, "own_only", false, "TYPE_BOOL", "") }
            CapturedEntry { (1, "topic", false, "TYPE_STRING", ""), (2, "publisher", false, "TYPE_BYTES", ""), (3, "content_type", false, "TYPE_STRING", ""), (4, "headers", true, "TYPE_MESSAGE", "PublishHeader"), (5, "payload", false, "TYPE_BYTES", "") }
            ConsumerOpen { (1, "name", false, "TYPE_STRING", ""), (2, "timeout_ms", false, "TYPE_UINT64", ""), (3, "retry_delay_ms", false, "TYPE_UINT64", ""), (4, "attempts", false, "TYPE_UINT32", ""), (5, "from", false, "TYPE_UINT64", "") }
            ConsumerDrop { (1, "name", false, "TYPE_STRING", "") }
            ConsumerPull { (1, "consumer", false, "TYPE_MESSAGE", "LogPlace"), (2, "session", false, "TYPE_MESSAGE", "LogPlace"), (3, "request", false, "TYPE_UINT64", ""), (4, "count", false, "TYPE_UINT32", "") }
            ConsumerSettle { (1, "consumer", false, "TYPE_MESSAGE", "LogPlace"), (2, "is_done", false, "TYPE_BOOL", ""), (3, "handouts", false, "TYPE_BYTES", "") }
            ConsumerDeadLetter { (1, "consumer", false, "TYPE_MESSAGE", "LogPlace"), (2, "offset", false, "TYPE_UINT64", ""), (3, "target", false, "TYPE_STRING", ""), (4, "entry", false, "TYPE_BYTES", "") }
            ObjectCommand { (1, "asked", false, "TYPE_MESSAGE", "ObjectAsked"), (2, "sessions_expire", false, "TYPE_MESSAGE", "SessionsExpire"), (3, "logs_trim", false, "TYPE_MESSAGE", "LogsTrim"), (4, "epoch_raise", false, "TYPE_MESSAGE", "EpochRaise"), (5, "group_resume", false, "TYPE_MESSAGE", "GroupResume"), (6, "member_dismiss", false, "TYPE_MESSAGE", "MemberDismiss"), (7, "member_readmit", false, "TYPE_MESSAGE", "MemberReadmit"), (8, "epoch_outgrow", false, "TYPE_MESSAGE", "EpochOutgrow"), (9, "version_raise", false, "TYPE_MESSAGE", "VersionRaise") }
            ObjectAsked { (1, "by", false, "TYPE_BYTES", ""), (2, "stamp_ms", false, "TYPE_UINT64", ""), (3, "request", false, "TYPE_BYTES", "") }
            SessionsExpire { (1, "sessions", false, "TYPE_BYTES", "") }
            LogsTrim { (1, "stamp_ms", false, "TYPE_UINT64", "") }
            VersionRaise { (1, "version", false, "TYPE_UINT32", "") }
            EpochRaise { (1, "epoch", false, "TYPE_UINT64", "") }
            GroupResume { (1, "epoch", false, "TYPE_UINT64", "") }
            MemberDismiss { (1, "node", false, "TYPE_BYTES", "") }
            MemberReadmit { (1, "node", false, "TYPE_BYTES", "") }
            EpochOutgrow { (1, "epoch", false, "TYPE_UINT64", "") }
            ObjectAnswer { (1, "session_opened", false, "TYPE_MESSAGE", "SessionOpened"), (2, "ended", false, "TYPE_MESSAGE", "ObjectEnded"), (3, "standing", false, "TYPE_MESSAGE", "ObjectStanding"), (4, "log_writer_opened", false, "TYPE_MESSAGE", "LogWriterOpened"), (5, "log_appended", false, "TYPE_MESSAGE", "LogAppended"), (6, "done", false, "TYPE_MESSAGE", "ObjectDone"), (7, "refused", false, "TYPE_MESSAGE", "ObjectRefusal") }
            SessionOpened { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "ttl_ms", false, "TYPE_UINT64", "") }
            ObjectEnded { (1, "was", false, "TYPE_UINT32", "") }
            ObjectStanding { (1, "kind", false, "TYPE_UINT32", ""), (2, "token", false, "TYPE_MESSAGE", "LogPlace"), (3, "ahead", false, "TYPE_UINT64", "") }
            LogWriterOpened { (1, "log", false, "TYPE_MESSAGE", "LogPlace"), (2, "writer", false, "TYPE_MESSAGE", "LogPlace") }
            LogAppended { (1, "first", false, "TYPE_UINT64", ""), (2, "next", false, "TYPE_UINT64", ""), (3, "repeated", false, "TYPE_BOOL", "") }
            ObjectDone {  }
            ObjectRefusal { (1, "code", false, "TYPE_UINT32", ""), (2, "place", false, "TYPE_MESSAGE", "LogPlace"), (3, "number", false, "TYPE_UINT64", ""), (4, "bound", false, "TYPE_UINT64", ""), (5, "of", false, "TYPE_UINT32", "") }
            ObjectRecord { (1, "head", false, "TYPE_MESSAGE", "RecordHead"), (2, "session", false, "TYPE_MESSAGE", "RecordSession"), (3, "election", false, "TYPE_MESSAGE", "RecordElection"), (4, "candidate", false, "TYPE_MESSAGE", "RecordCandidate"), (5, "lock", false, "TYPE_MESSAGE", "RecordLock"), (6, "hold", false, "TYPE_MESSAGE", "RecordHold"), (7, "log", false, "TYPE_MESSAGE", "RecordLog"), (8, "chunk", false, "TYPE_MESSAGE", "RecordChunk"), (9, "writer", false, "TYPE_MESSAGE", "RecordWriter"), (10, "end", false, "TYPE_MESSAGE", "RecordEnd"), (11, "capture", false, "TYPE_MESSAGE", "RecordCapture"), (12, "consumer", false, "TYPE_MESSAGE", "RecordConsumer"), (13, "open_entry", false, "TYPE_MESSAGE", "RecordOpenEntry") }
            RecordHead { (1, "version", false, "TYPE_UINT32", ""), (2, "last", false, "TYPE_MESSAGE", "LogPlace"), (3, "stamp_ms", false, "TYPE_UINT64", ""), (4, "recovering", false, "TYPE_BOOL", ""), (5, "dismissed", false, "TYPE_BYTES", ""), (6, "counted_ms", false, "TYPE_UINT64", "") }
            RecordSession { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "owner", false, "TYPE_BYTES", ""), (3, "nonce", false, "TYPE_FIXED64", ""), (4, "ttl_ms", false, "TYPE_UINT64", ""), (5, "from", false, "TYPE_UINT64", ""), (6, "late", false, "TYPE_UINT64", ""), (7, "seen", false, "TYPE_BYTES", "") }
            RecordElection { (1, "name", false, "TYPE_STRING", ""), (2, "token", false, "TYPE_MESSAGE", "LogPlace") }
            RecordCandidate { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "request", false, "TYPE_UINT64", ""), (3, "value", false, "TYPE_BYTES", "") }
            RecordLock { (1, "name", false, "TYPE_STRING", "") }
            RecordHold { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "request", false, "TYPE_UINT64", ""), (3, "shared", false, "TYPE_BOOL", ""), (4, "token", false, "TYPE_MESSAGE", "LogPlace") }
            RecordLog { (1, "name", false, "TYPE_STRING", ""), (2, "log", false, "TYPE_MESSAGE", "LogPlace"), (3, "creator", false, "TYPE_BYTES", ""), (4, "entries", false, "TYPE_UINT64", ""), (5, "bytes", false, "TYPE_UINT64", ""), (6, "age_ms", false, "TYPE_UINT64", ""), (7, "first", false, "TYPE_UINT64", ""), (8, "recovered", false, "TYPE_BYTES", ""), (9, "fence", false, "TYPE_MESSAGE", "LogPlace") }
            RecordChunk { (1, "entries", false, "TYPE_UINT64", ""), (2, "bytes", false, "TYPE_UINT64", ""), (3, "oldest_ms", false, "TYPE_UINT64", ""), (4, "newest_ms", false, "TYPE_UINT64", "") }
            RecordWriter { (1, "writer", false, "TYPE_MESSAGE", "LogPlace"), (2, "owner", false, "TYPE_BYTES", ""), (3, "nonce", false, "TYPE_FIXED64", ""), (4, "sequence", false, "TYPE_UINT64", ""), (5, "first", false, "TYPE_UINT64", ""), (6, "next", false, "TYPE_UINT64", ""), (7, "used", false, "TYPE_MESSAGE", "LogPlace") }
            RecordCapture { (1, "owner", false, "TYPE_BYTES", ""), (2, "pattern", false, "TYPE_STRING", ""), (3, "nonce", false, "TYPE_FIXED64", ""), (4, "sequence", false, "TYPE_UINT64", ""), (5, "stored", false, "TYPE_UINT64", ""), (6, "missed", false, "TYPE_UINT64", "") }
            RecordConsumer { (1, "name", false, "TYPE_STRING", ""), (2, "consumer", false, "TYPE_MESSAGE", "LogPlace"), (3, "timeout_ms", false, "TYPE_UINT64", ""), (4, "retry_delay_ms", false, "TYPE_UINT64", ""), (5, "attempts", false, "TYPE_UINT32", ""), (6, "next", false, "TYPE_UINT64", ""), (7, "dead_letters", false, "TYPE_UINT64", ""), (8, "missed", false, "TYPE_UINT64", ""), (9, "gap_session", false, "TYPE_MESSAGE", "LogPlace"), (10, "gap_request", false, "TYPE_UINT64", ""), (11, "gap_entries", false, "TYPE_UINT64", "") }
            RecordOpenEntry { (1, "offset", false, "TYPE_UINT64", ""), (2, "attempts", false, "TYPE_UINT32", ""), (3, "since_ms", false, "TYPE_UINT64", ""), (4, "session", false, "TYPE_MESSAGE", "LogPlace"), (5, "request", false, "TYPE_UINT64", "") }
            RecordEnd { (1, "records", false, "TYPE_UINT64", "") }
            SessionKeepAlive { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "number", false, "TYPE_UINT64", "") }
            SessionKept { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "number", false, "TYPE_UINT64", ""), (3, "outcome", false, "TYPE_UINT32", "") }
            RaftVoter { (1, "node", false, "TYPE_BYTES", ""), (2, "storage", false, "TYPE_FIXED64", "") }
            RaftBallot { (1, "term", false, "TYPE_UINT64", ""), (2, "voter", false, "TYPE_MESSAGE", "RaftVoter"), (3, "elected", false, "TYPE_BOOL", "") }
            RaftPosition { (1, "term", false, "TYPE_UINT64", ""), (2, "index", false, "TYPE_UINT64", "") }
            RaftAppend { (1, "group_high", false, "TYPE_FIXED64", ""), (2, "group_low", false, "TYPE_FIXED64", ""), (3, "ballot", false, "TYPE_MESSAGE", "RaftBallot"), (4, "before", false, "TYPE_MESSAGE", "RaftPosition"), (5, "committed", false, "TYPE_MESSAGE", "RaftPosition"), (6, "storage", false, "TYPE_FIXED64", "") }
            RaftAppended { (1, "outcome", false, "TYPE_ENUM", "RaftOutcome"), (2, "last", false, "TYPE_MESSAGE", "RaftPosition"), (3, "ballot", false, "TYPE_MESSAGE", "RaftBallot"), (4, "full", false, "TYPE_BOOL", "") }
            RaftVoteRequest { (1, "group_high", false, "TYPE_FIXED64", ""), (2, "group_low", false, "TYPE_FIXED64", ""), (3, "ballot", false, "TYPE_MESSAGE", "RaftBallot"), (4, "last", false, "TYPE_MESSAGE", "RaftPosition"), (5, "transfer", false, "TYPE_BOOL", ""), (6, "trial", false, "TYPE_BOOL", ""), (7, "storage", false, "TYPE_FIXED64", "") }
            RaftVoteAnswer { (1, "ballot", false, "TYPE_MESSAGE", "RaftBallot"), (2, "granted", false, "TYPE_BOOL", ""), (3, "last", false, "TYPE_MESSAGE", "RaftPosition") }
            RaftSnapshot { (1, "group_high", false, "TYPE_FIXED64", ""), (2, "group_low", false, "TYPE_FIXED64", ""), (3, "ballot", false, "TYPE_MESSAGE", "RaftBallot"), (4, "storage", false, "TYPE_FIXED64", "") }
            RaftSnapshotPart { (1, "log", false, "TYPE_MESSAGE", "LogPlace"), (2, "offset", false, "TYPE_UINT64", "") }
            RaftHeld { (1, "group_high", false, "TYPE_FIXED64", ""), (2, "group_low", false, "TYPE_FIXED64", ""), (3, "storage", false, "TYPE_FIXED64", ""), (4, "log", false, "TYPE_MESSAGE", "LogPlace"), (5, "from", false, "TYPE_UINT64", ""), (6, "end", false, "TYPE_UINT64", ""), (7, "is_reading", false, "TYPE_BOOL", "") }
            RaftTransfer { (1, "group_high", false, "TYPE_FIXED64", ""), (2, "group_low", false, "TYPE_FIXED64", ""), (3, "ballot", false, "TYPE_MESSAGE", "RaftBallot"), (4, "to", false, "TYPE_MESSAGE", "RaftVoter"), (5, "last", false, "TYPE_MESSAGE", "RaftPosition") }
            RaftEntry { (1, "term", false, "TYPE_UINT64", ""), (2, "index", false, "TYPE_UINT64", ""), (3, "command", false, "TYPE_BYTES", ""), (4, "members", false, "TYPE_BYTES", "") }
            RaftMembership { (1, "members", true, "TYPE_MESSAGE", "RaftMember") }
            RaftMember { (1, "voter", false, "TYPE_MESSAGE", "RaftVoter"), (2, "sets", false, "TYPE_UINT32", "") }
            RaftImage { (1, "last", false, "TYPE_MESSAGE", "RaftPosition"), (2, "members_at", false, "TYPE_MESSAGE", "RaftPosition"), (3, "members", false, "TYPE_BYTES", ""), (4, "objects", false, "TYPE_BYTES", "") }
            GroupAsk { (1, "realm", false, "TYPE_STRING", ""), (2, "group_high", false, "TYPE_FIXED64", ""), (3, "group_low", false, "TYPE_FIXED64", ""), (4, "question", false, "TYPE_ENUM", "GroupQuestion"), (5, "handed_on", false, "TYPE_ENUM", "GroupQuestion"), (6, "asker", false, "TYPE_BYTES", "") }
            GroupOffer { (1, "voter", false, "TYPE_MESSAGE", "RaftVoter"), (2, "version", false, "TYPE_UINT32", "") }
            GroupKept { (1, "voter", false, "TYPE_MESSAGE", "RaftVoter"), (2, "term", false, "TYPE_UINT64", ""), (3, "last", false, "TYPE_MESSAGE", "RaftPosition"), (4, "committed", false, "TYPE_MESSAGE", "RaftPosition"), (5, "starts", true, "TYPE_FIXED64", ""), (6, "seen", false, "TYPE_FIXED64", ""), (7, "acknowledged", false, "TYPE_UINT64", ""), (8, "floor", false, "TYPE_MESSAGE", "RaftPosition"), (9, "doubted", false, "TYPE_BOOL", "") }
            GroupTold { (1, "outcome", false, "TYPE_ENUM", "GroupOutcome"), (2, "group_high", false, "TYPE_FIXED64", ""), (3, "group_low", false, "TYPE_FIXED64", ""), (4, "leader", false, "TYPE_MESSAGE", "RaftVoter"), (5, "voters", true, "TYPE_MESSAGE", "RaftVoter"), (6, "wanted", false, "TYPE_BOOL", ""), (7, "text", false, "TYPE_STRING", ""), (8, "storage", false, "TYPE_FIXED64", ""), (9, "at", false, "TYPE_MESSAGE", "LogPlace"), (10, "replaces", true, "TYPE_MESSAGE", "GroupName"), (11, "term", false, "TYPE_UINT64", ""), (12, "voters_since", false, "TYPE_UINT64", ""), (13, "version", false, "TYPE_UINT32", ""), (14, "silent", true, "TYPE_MESSAGE", "RaftVoter") }
            GroupLook { (1, "objects", false, "TYPE_ENUM", "GroupObjects"), (2, "name", false, "TYPE_STRING", ""), (3, "from", false, "TYPE_UINT64", ""), (4, "list", false, "TYPE_BOOL", ""), (5, "count", false, "TYPE_UINT32", ""), (6, "pull", false, "TYPE_MESSAGE", "ConsumerPull") }
            GroupSeen { (1, "elections", true, "TYPE_MESSAGE", "SeenElection"), (2, "locks", true, "TYPE_MESSAGE", "SeenLock"), (3, "logs", true, "TYPE_MESSAGE", "SeenLog"), (4, "sessions", true, "TYPE_MESSAGE", "SeenSession"), (5, "candidates", true, "TYPE_MESSAGE", "SeenCandidate"), (6, "requests", true, "TYPE_MESSAGE", "SeenRequest"), (7, "entries", true, "TYPE_MESSAGE", "SeenEntry"), (8, "consumers", true, "TYPE_MESSAGE", "SeenConsumer"), (9, "capture", false, "TYPE_MESSAGE", "SeenCapture"), (10, "handouts", false, "TYPE_BYTES", ""), (11, "missed", false, "TYPE_UINT64", "") }
            SeenConsumer { (1, "name", false, "TYPE_STRING", ""), (2, "id", false, "TYPE_MESSAGE", "LogPlace"), (3, "position", false, "TYPE_UINT64", ""), (4, "lag", false, "TYPE_UINT64", ""), (5, "in_flight", false, "TYPE_UINT64", ""), (6, "ready", false, "TYPE_UINT64", ""), (7, "dead_letters", false, "TYPE_UINT64", ""), (8, "missed", false, "TYPE_UINT64", ""), (9, "timeout_ms", false, "TYPE_UINT64", ""), (10, "retry_delay_ms", false, "TYPE_UINT64", ""), (11, "attempts", false, "TYPE_UINT32", "") }
            SeenCapture { (1, "owner", false, "TYPE_BYTES", ""), (2, "pattern", false, "TYPE_STRING", ""), (3, "stored", false, "TYPE_UINT64", ""), (4, "missed", false, "TYPE_UINT64", "") }
            SeenElection { (1, "election", false, "TYPE_STRING", ""), (2, "leader", false, "TYPE_MESSAGE", "SeenLeader"), (3, "waiting", false, "TYPE_UINT64", "") }
            SeenLeader { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "owner", false, "TYPE_BYTES", ""), (3, "value", false, "TYPE_BYTES", ""), (4, "token", false, "TYPE_MESSAGE", "LogPlace") }
            SeenLock { (1, "lock", false, "TYPE_STRING", ""), (2, "shared", false, "TYPE_BOOL", ""), (3, "holders", false, "TYPE_UINT64", ""), (4, "waiting", false, "TYPE_UINT64", ""), (5, "owner", false, "TYPE_BYTES", "") }
            SeenLog { (1, "log", false, "TYPE_STRING", ""), (2, "id", false, "TYPE_MESSAGE", "LogPlace"), (3, "first", false, "TYPE_UINT64", ""), (4, "next", false, "TYPE_UINT64", ""), (5, "bytes", false, "TYPE_UINT64", ""), (6, "keep_entries", false, "TYPE_UINT64", ""), (7, "keep_bytes", false, "TYPE_UINT64", ""), (8, "keep_age_ms", false, "TYPE_UINT64", ""), (9, "writers", false, "TYPE_UINT64", ""), (10, "recovered", false, "TYPE_BYTES", "") }
            SeenSession { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "owner", false, "TYPE_BYTES", ""), (3, "ttl_ms", false, "TYPE_UINT64", ""), (4, "elections", false, "TYPE_UINT64", ""), (5, "locks", false, "TYPE_UINT64", "") }
            SeenCandidate { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "owner", false, "TYPE_BYTES", ""), (3, "value", false, "TYPE_BYTES", "") }
            SeenRequest { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "owner", false, "TYPE_BYTES", ""), (3, "request", false, "TYPE_UINT64", ""), (4, "shared", false, "TYPE_BOOL", ""), (5, "token", false, "TYPE_MESSAGE", "LogPlace") }
            SeenEntry { (1, "offset", false, "TYPE_UINT64", ""), (2, "stamp_ms", false, "TYPE_UINT64", ""), (3, "entry", false, "TYPE_BYTES", "") }
            GroupManage { (1, "add", false, "TYPE_BYTES", ""), (2, "remove", false, "TYPE_BYTES", ""), (3, "transfer", false, "TYPE_BYTES", "") }
            GroupWatch { (1, "realm", false, "TYPE_STRING", ""), (2, "group_high", false, "TYPE_FIXED64", ""), (3, "group_low", false, "TYPE_FIXED64", ""), (4, "session", false, "TYPE_MESSAGE", "LogPlace"), (5, "elections", true, "TYPE_STRING", ""), (6, "logs", true, "TYPE_STRING", "") }
            GroupChange { (1, "index", false, "TYPE_UINT64", ""), (2, "election", false, "TYPE_MESSAGE", "ChangedElection"), (3, "lock", false, "TYPE_MESSAGE", "ChangedLock"), (4, "session", false, "TYPE_MESSAGE", "ChangedSession"), (5, "log", false, "TYPE_MESSAGE", "ChangedLog") }
            ChangedElection { (1, "election", false, "TYPE_STRING", ""), (2, "leader", false, "TYPE_MESSAGE", "SeenLeader") }
            ChangedLock { (1, "lock", false, "TYPE_STRING", ""), (2, "session", false, "TYPE_MESSAGE", "LogPlace"), (3, "request", false, "TYPE_UINT64", ""), (4, "kind", false, "TYPE_UINT32", ""), (5, "token", false, "TYPE_MESSAGE", "LogPlace") }
            ChangedSession { (1, "session", false, "TYPE_MESSAGE", "LogPlace"), (2, "owner", false, "TYPE_BYTES", ""), (3, "kind", false, "TYPE_UINT32", ""), (4, "ttl_ms", false, "TYPE_UINT64", "") }
            ChangedLog { (1, "log", false, "TYPE_STRING", ""), (2, "id", false, "TYPE_MESSAGE", "LogPlace"), (3, "gone", false, "TYPE_BOOL", ""), (4, "first", false, "TYPE_UINT64", ""), (5, "next", false, "TYPE_UINT64", "") }
            GroupName { (1, "high", false, "TYPE_FIXED64", ""), (2, "low", false, "TYPE_FIXED64", "") }
            GroupPart { (1, "realm", false, "TYPE_STRING", ""), (2, "storage", false, "TYPE_FIXED64", ""), (3, "group", false, "TYPE_MESSAGE", "GroupName"), (4, "replaces", true, "TYPE_MESSAGE", "GroupName"), (5, "owner", false, "TYPE_BYTES", ""), (6, "starts", true, "TYPE_FIXED64", ""), (7, "seen", true, "TYPE_MESSAGE", "VoterStart"), (8, "outdated", false, "TYPE_BOOL", ""), (9, "floor", false, "TYPE_MESSAGE", "RaftPosition"), (10, "outgrows", false, "TYPE_BOOL", "") }
            VoterStart { (1, "voter", false, "TYPE_MESSAGE", "RaftVoter"), (2, "start", false, "TYPE_FIXED64", "") }
            Notice { (1, "chain", true, "TYPE_BYTES", ""), (2, "statement", false, "TYPE_MESSAGE", "Signed") }
            StatementBody { (1, "at_ms", false, "TYPE_UINT64", ""), (2, "revoked", false, "TYPE_BYTES", ""), (3, "authority", false, "TYPE_BYTES", ""), (4, "retired", false, "TYPE_BYTES", ""), (5, "is_closed", false, "TYPE_BOOL", ""), (6, "is_lifted", false, "TYPE_BOOL", ""), (7, "compromised", false, "TYPE_BYTES", ""), (8, "realm_keys", false, "TYPE_UINT64", ""), (9, "since_ms", false, "TYPE_UINT64", "") }
            NoticeDigest { (1, "hashes", true, "TYPE_FIXED64", ""), (2, "is_last", false, "TYPE_BOOL", ""), (3, "sum", false, "TYPE_FIXED64", "") }
            Certify { (1, "signed", false, "TYPE_MESSAGE", "Signed") }
            CertifyBody { (1, "issuer", false, "TYPE_BYTES", ""), (2, "binding", false, "TYPE_BYTES", ""), (3, "name", false, "TYPE_STRING", "") }
            Certified { (1, "chain", true, "TYPE_BYTES", ""), (2, "authorities", true, "TYPE_BYTES", ""), (3, "is_closed", false, "TYPE_BOOL", ""), (4, "authority_key", false, "TYPE_BYTES", ""), (5, "refusal", false, "TYPE_UINT32", ""), (6, "reason", false, "TYPE_STRING", ""), (7, "realm_keys", true, "TYPE_BYTES", ""), (8, "key_number", false, "TYPE_UINT64", "") }
            PathObserved { (1, "addr", false, "TYPE_BYTES", "") }
            PathDialBack { (1, "nonce", false, "TYPE_FIXED64", ""), (2, "ports", true, "TYPE_FIXED32", "") }
            PathReserve {  }
            PathPunch { (1, "nonce", false, "TYPE_FIXED64", ""), (2, "local_addrs", false, "TYPE_BYTES", ""), (3, "seen_addrs", false, "TYPE_BYTES", ""), (4, "nat", false, "TYPE_UINT32", ""), (5, "hop_limit", false, "TYPE_UINT32", "") }
            PathIntroduce { (1, "issuer", false, "TYPE_BYTES", ""), (2, "chain", true, "TYPE_BYTES", "") }
            PathAnswer { (1, "observed", false, "TYPE_BYTES", ""), (2, "refusal", false, "TYPE_UINT32", ""), (3, "reason", false, "TYPE_STRING", "") }
            DurableList { (1, "version", false, "TYPE_UINT64", ""), (2, "entries", true, "TYPE_MESSAGE", "DurableListEntry") }
            DurableListEntry { (1, "id", false, "TYPE_FIXED64", ""), (2, "realm", false, "TYPE_STRING", ""), (3, "expiry_secs", false, "TYPE_FIXED64", ""), (4, "definition", false, "TYPE_BYTES", "") }
            DurableDefinition { (1, "name", false, "TYPE_STRING", ""), (2, "patterns", true, "TYPE_STRING", ""), (3, "filter", false, "TYPE_STRING", ""), (4, "is_gateway", false, "TYPE_BOOL", ""), (5, "groups", true, "TYPE_MESSAGE", "DurableGroup") }
            DurableGroup { (1, "name", false, "TYPE_STRING", ""), (2, "pattern", false, "TYPE_STRING", "") }
            DurableAnnouncement { (1, "signed", false, "TYPE_BYTES", ""), (2, "absent_secs", false, "TYPE_UINT64", "") }
            DurableDigest { (1, "sum", false, "TYPE_FIXED64", "") }
            DurableOpen { (1, "subscription", false, "TYPE_FIXED64", ""), (2, "is_volatile", false, "TYPE_BOOL", "") }
            DurableBatch { (1, "is_deflated", false, "TYPE_BOOL", ""), (2, "continues", false, "TYPE_BOOL", "") }
            DurableStored { (1, "batches", false, "TYPE_UINT64", "") }
            DurableEntry { (1, "run", false, "TYPE_FIXED64", ""), (2, "sequence", false, "TYPE_UINT64", ""), (3, "ordinal", false, "TYPE_UINT64", ""), (4, "message", false, "TYPE_BYTES", "") }
            DurableMessage { (1, "topic", false, "TYPE_STRING", ""), (2, "content_type", false, "TYPE_STRING", ""), (3, "headers", true, "TYPE_MESSAGE", "PublishHeader"), (4, "payload", false, "TYPE_BYTES", ""), (5, "is_retained", false, "TYPE_BOOL", ""), (6, "is_acknowledged", false, "TYPE_BOOL", "") }
        }
    };
}
