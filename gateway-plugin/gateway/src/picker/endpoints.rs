//! Addresses of workers as Envoy names them, and the subset of workers that Envoy allows for a request.

use std::net::{IpAddr, SocketAddr};

use prost_types::Struct;
use prost_types::value::Kind;

use super::messages::Metadata;
use crate::config::endpoint;

/// Namespace and key of the selected endpoints: a list in the order of preference.
pub(super) const SELECTED: MetadataKey = MetadataKey {
    namespace: "envoy.lb",
    key: "x-gateway-destination-endpoint",
};
/// Namespace and key of the endpoint that served the request.
const SERVED: MetadataKey = MetadataKey {
    namespace: "envoy.lb",
    key: "x-gateway-destination-endpoint-served",
};
/// Namespace and key of the endpoints that are allowed.
const SUBSET: MetadataKey = MetadataKey {
    namespace: "envoy.lb.subset_hint",
    key: "x-gateway-destination-endpoint-subset",
};

/// The place of a value in Envoy's metadata.
pub(super) struct MetadataKey {
    namespace: &'static str,
    pub(super) key: &'static str,
}

/// Returns the workers that Envoy can use: those in its subset, and in any case only those with an address. Operators
/// can add others on a gateway.
pub(super) fn usable(subset: Option<Subset>) -> covey_prompt::Subset {
    covey_prompt::Subset::new(move |url| {
        subset
            .as_ref()
            .map_or_else(|| endpoint(url).is_some(), |subset| subset.allows(url))
    })
}

/// The workers that Envoy allows for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Subset(Vec<Allowed>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Allowed {
    Port(SocketAddr),
    AllPorts(IpAddr),
}

impl Subset {
    /// Reads a list that is separated by commas. Entries that are no address allow nothing.
    pub(super) fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let entries = texts
            .into_iter()
            .flat_map(|text| text.split(','))
            .map(str::trim);
        let allowed = |entry: &str| {
            let ip = || entry.parse().ok().map(Allowed::AllPorts);
            entry.parse().ok().map(Allowed::Port).or_else(ip)
        };
        Self(entries.filter_map(allowed).collect())
    }

    /// Returns the subset in the metadata of a request; `None` if all workers are allowed.
    pub(super) fn of(metadata: Option<&Metadata>) -> Option<Self> {
        match value(metadata?, SUBSET)? {
            Kind::StringValue(text) => Some(Self::parse([text.as_str()])),
            Kind::ListValue(list) => Some(Self::parse(list.values.iter().filter_map(|value| {
                if let Some(Kind::StringValue(text)) = &value.kind {
                    Some(text.as_str())
                } else {
                    None
                }
            }))),
            Kind::NullValue(_)
            | Kind::NumberValue(_)
            | Kind::BoolValue(_)
            | Kind::StructValue(_) => None,
        }
    }

    pub(super) fn allows(&self, url: &str) -> bool {
        let Some(endpoint) = endpoint(url) else {
            return false;
        };
        self.0.iter().any(|allowed| match allowed {
            Allowed::Port(address) => *address == endpoint,
            Allowed::AllPorts(ip) => *ip == endpoint.ip(),
        })
    }
}

/// Returns the endpoint that served a request, if Envoy reports it.
pub(super) fn served(metadata: Option<&Metadata>) -> Option<SocketAddr> {
    match value(metadata?, SERVED)? {
        Kind::StringValue(text) => text.trim().parse().ok(),
        Kind::NullValue(_)
        | Kind::NumberValue(_)
        | Kind::BoolValue(_)
        | Kind::StructValue(_)
        | Kind::ListValue(_) => None,
    }
}

fn value(metadata: &Metadata, MetadataKey { namespace, key }: MetadataKey) -> Option<&Kind> {
    metadata
        .filter_metadata
        .get(namespace)?
        .fields
        .get(key)?
        .kind
        .as_ref()
}

/// Returns the metadata with the selected endpoints, for Envoy's load balancer.
pub(super) fn selected(endpoints: &str) -> Struct {
    let text = |text: &str| prost_types::Value {
        kind: Some(Kind::StringValue(text.to_owned())),
    };
    let fields = [(SELECTED.key.to_owned(), text(endpoints))].into();
    let inner = prost_types::Value {
        kind: Some(Kind::StructValue(Struct { fields })),
    };
    Struct {
        fields: [(SELECTED.namespace.to_owned(), inner)].into(),
    }
}

#[cfg(test)]
mod tests {
    use prost_types::{ListValue, Value};

    use super::*;

    fn metadata(kind: Kind) -> Metadata {
        let fields = [(SUBSET.key.to_owned(), Value { kind: Some(kind) })].into();
        Metadata {
            filter_metadata: [(SUBSET.namespace.to_owned(), Struct { fields })].into(),
        }
    }

    /// Returns the ports of the workers that a hint allows.
    fn allowed(kind: Option<Kind>) -> Vec<u16> {
        let urls = [
            "http://10.0.0.1:3000",
            "http://10.0.0.1:3002",
            "http://10.0.0.2:80",
        ];
        let subset = kind.and_then(|kind| Subset::of(Some(&metadata(kind))));
        let allowed = urls
            .iter()
            .filter(|url| subset.as_ref().is_none_or(|subset| subset.allows(url)));
        allowed
            .map(|url| endpoint(url).expect("an address").port())
            .collect()
    }

    /// The unit cases of the extension's own picker.
    #[test]
    fn a_subset_names_addresses_with_and_without_ports() {
        let text = |text: &str| Kind::StringValue(text.to_owned());
        let list = |texts: &[&str]| {
            let values = texts
                .iter()
                .map(|entry| Value {
                    kind: Some(text(entry)),
                })
                .collect();
            Some(Kind::ListValue(ListValue { values }))
        };
        assert_eq!(allowed(None), [3000, 3002, 80], "no hint");
        assert_eq!(
            allowed(Some(text(""))),
            [0; 0],
            "an empty hint allows nothing"
        );
        assert_eq!(allowed(Some(text("10.0.0.1"))), [3000, 3002]);
        assert_eq!(
            allowed(Some(text(" 10.0.0.1:3002 , 10.0.0.2:80"))),
            [3002, 80]
        );
        assert_eq!(
            allowed(list(&["10.0.0.1:3000,10.0.0.2", "10.0.0.9"])),
            [3000, 80]
        );
        assert_eq!(allowed(list(&[])), [0; 0]);
        assert_eq!(allowed(Some(text("10.0.0.9:1"))), [0; 0], "no match");
    }

    #[test]
    fn only_addresses_are_endpoints() {
        assert_eq!(
            endpoint("http://[::1]:8000"),
            Some("[::1]:8000".parse().expect("an address"))
        );
        assert_eq!(
            endpoint("https://10.0.0.1"),
            Some("10.0.0.1:443".parse().expect("an address"))
        );
        assert_eq!(
            (
                endpoint("http://engine:8000"),
                endpoint("http://10.0.0.1/v2")
            ),
            (None, None)
        );
    }
}
