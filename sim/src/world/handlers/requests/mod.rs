//! The request path: clients send requests to gateways, whose real routers select the engines.
//!
//! Messages between clients, gateways and engines take no time unless the plan delays them or they cross zones. Partitions affect
//! only the mesh and the paths between zones. A request can fail over until its client has received output.
//!
//! Each file calls only those below it:
//!
//! | file | question |
//! |---|---|
//! | `tick` | What happens to requests as time passes? |
//! | `replies` | How does a worker's reply reach the gateway, and what follows? |
//! | `routing` | How does a request get a worker? |
//! | `path` | How does one attempt begin and end? |

mod path;
mod replies;
mod routing;
mod tick;

pub(crate) use path::RequestPath;
pub(crate) use replies::{advance_connection, break_connections, forward_events, receive};
pub(crate) use routing::{route_woken, send_next, time_out};
pub(crate) use tick::{check_routers, tick};
