//! The metrics of a sequencer.

halfmoon_transport::define_metrics! {
    "halfmoon_sequencer_";
    epoch: gauge "The epoch in which this sequencer is active; 0 if it is not.";
    tail: gauge "The last position that was ordered.";
    committed: gauge "The last position that is committed.";
    safe_point: gauge "No running call reads the log before this position.";
    start: gauge "The log begins after this position.";
    ordered: counter "Appends that were ordered.";
    duplicates: counter "Appends that were in the log already.";
    refused: counter "Appends that were refused, for whatever reason.";
    overloaded: counter "Appends that were refused for want of room.";
    misdirected: counter "Appends that were dropped because they were meant for another epoch.";
    evictions: counter "Engines that were evicted.";
    stream_messages: counter "Messages with records that were sent.";
    stream_bytes: counter "Bytes of records that were sent.";
    lanes: gauge "Lanes that are up.";
    violations: counter "Lanes that were closed because the peer broke the protocol.";
    tags: gauge "Tags in the log's lookup tables, which are in memory.";
}
