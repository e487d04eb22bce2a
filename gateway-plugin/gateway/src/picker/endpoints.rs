//! Reads and writes the endpoint metadata that the picker exchanges with Envoy: which workers are allowed for a
//! request, which were selected, and which one served it. An *endpoint* is a worker's `IP:PORT`.

use std::net::{IpAddr, SocketAddr};

use prost_types::Struct;
use prost_types::value::Kind;

use super::messages::Metadata;
use crate::config::endpoint;

/// The selected endpoints, in order of preference.
pub(super) const SELECTED: MetadataKey = MetadataKey {
    namespace: "envoy.lb",
    key: "x-gateway-destination-endpoint",
};
/// The endpoint that served the request.
const SERVED: MetadataKey = MetadataKey {
    namespace: "envoy.lb",
    key: "x-gateway-destination-endpoint-served",
};
/// The endpoints that the picker may choose from.
const SUBSET: MetadataKey = MetadataKey {
    namespace: "envoy.lb.subset_hint",
    key: "x-gateway-destination-endpoint-subset",
};

/// The location of a value in Envoy's dynamic metadata.
pub(super) struct MetadataKey {
    namespace: &'static str,
    pub(super) key: &'static str,
}

/// Returns a filter for the workers that Envoy can use. Even without a subset, it excludes workers that have no IP
/// address, which operators can add through a gateway in the same mesh.
pub(super) fn usable(subset: Option<Subset>) -> covey_prompt::Subset {
    covey_prompt::Subset::new(move |url| match &subset {
        Some(subset) => subset.allows(url),
        None => endpoint(url).is_some(),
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

impl Allowed {
    /// Parses `IP:PORT` or a bare `IP`.
    fn parse(entry: &str) -> Option<Self> {
        match entry.parse() {
            Ok(address) => Some(Self::Port(address)),
            Err(_) => entry.parse().ok().map(Self::AllPorts),
        }
    }
}

impl Subset {
    /// Parses comma-separated lists of addresses, ignoring invalid entries.
    pub(super) fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let entries = texts
            .into_iter()
            .flat_map(|text| text.split(','))
            .map(str::trim);
        Self(entries.filter_map(Allowed::parse).collect())
    }

    /// Reads the subset hint, which is a string or a list of strings. Returns `None` if all workers are allowed.
    pub(super) fn from_metadata(metadata: Option<&Metadata>) -> Option<Self> {
        let hint = value(metadata?, SUBSET)?;
        if let Kind::ListValue(list) = hint {
            let entries = list
                .values
                .iter()
                .filter_map(|entry| as_str(entry.kind.as_ref()?));
            return Some(Self::parse(entries));
        }
        Some(Self::parse([as_str(hint)?]))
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
    as_str(value(metadata?, SERVED)?)?.trim().parse().ok()
}

fn as_str(value: &Kind) -> Option<&str> {
    let Kind::StringValue(text) = value else {
        return None;
    };
    Some(text)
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
    let list = prost_types::Value {
        kind: Some(Kind::StringValue(endpoints.to_owned())),
    };
    let fields = [(SELECTED.key.to_owned(), list)].into();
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
        let subset = kind.and_then(|kind| Subset::from_metadata(Some(&metadata(kind))));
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
