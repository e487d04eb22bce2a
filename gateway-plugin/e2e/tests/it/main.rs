//! Tests with real sockets and processes on loopback. They are named after hazards, and share one [`kit`].

#![expect(clippy::unwrap_used, reason = "tests")]

mod access;
mod accounting;
mod adapters;
mod attention;
#[cfg(feature = "full")]
mod benchmarks;
mod binary;
mod captures;
mod causes;
mod client_view;
mod clocks;
mod commit_point;
mod credentials;
mod dashboard;
mod decisions;
mod demo;
mod discovery;
mod embedded;
mod engine_facts;
mod engine_kinds;
mod engine_models;
mod engine_requests;
mod event_sources;
mod event_tokens;
mod explained_results;
mod failures;
mod feeds;
mod fleet_status;
mod header_limits;
mod health;
mod hooks;
mod hostile;
mod hostile_servers;
mod http2;
mod identical;
mod incidents;
mod init;
mod keep_alives;
mod key_limits;
mod kit;
#[cfg(feature = "full")]
mod kubernetes;
mod leaving;
mod local_faults;
mod maintenance;
mod merges;
mod mesh;
mod mesh_mode;
#[path = "../../../examples/mesh_only.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[expect(clippy::disallowed_methods, reason = "the example polls on its own")]
mod mesh_only;
mod nesting;
mod operator;
mod ops;
#[cfg(feature = "full")]
mod otel;
mod outliers;
mod pass_through;
mod paths;
mod picker;
mod pools;
mod prefill;
#[path = "../../../examples/proxy.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod proxy;
mod proxying;
mod quotas;
mod ranks;
mod reference;
mod refusals;
mod registry;
mod released_files;
mod released_names;
mod reload;
mod rotation;
mod routing;
mod saved_commands;
mod saved_replica;
mod scheduler;
mod sdk_errors;
mod second_day;
mod settings;
mod simulated_engines;
mod slow;
mod sources;
mod srv;
mod stalls;
mod stream_usage;
mod streaming;
mod tokens;
mod trace;
mod upgrade_steps;
mod usage_convergence;
mod waiting;
mod websocket;
mod worker_limit;
mod workers;
#[cfg(target_os = "linux")]
mod zones;
