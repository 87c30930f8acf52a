//! Dialogues with one shard, one or more for each rule that concerns a hub.

mod bounds;
mod checkpoints;
mod cluster;
mod commands;
mod determinism;
mod ends;
mod events;
mod failures;
mod fold;
mod folding;
mod harness;
mod hold_model;
mod marks;
mod nodes;
mod nodes_random;
mod pauses;
mod random_log;
mod raw;
mod requests;
mod reservations;
mod rounds;
mod sets;
mod sockets;
mod survey;
mod survivors;
mod takeovers;
