//! Finds out how a store wants a bucket to be addressed. Some stores take it only in the path, others only in the host
//! name, and most refuse a signature for another region.

use std::net::IpAddr;

use http::{HeaderMap, StatusCode};

/// The region of stores that have none, or do not check it.
const DEFAULT_REGION: &str = "us-east-1";
/// What stands before and after the region in the host names of AWS, Backblaze and Hetzner.
const REGIONAL_HOSTS: [(&str, &str); 3] =
    [("s3.", ".amazonaws.com"), ("s3.", ".backblazeb2.com"), ("", ".your-objectstorage.com")];

/// Whether a text has only letters, digits and `others`, and at least one of them.
pub(super) fn is_word(text: &str, others: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

/// One way to reach a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Address {
    /// The keys of objects follow it, after a slash.
    pub(super) url: String,
    pub(super) region: String,
}

/// A bucket as the user has named it.
#[derive(Debug, Clone)]
pub(super) struct Bucket {
    pub(super) name: String,
    /// Without a final slash. `None` for AWS.
    pub(super) endpoint: Option<String>,
    pub(super) region: Option<String>,
}

impl Bucket {
    /// The addresses to try, in this order. `told` is the region that the store has named.
    pub(super) fn addresses(&self, told: Option<&str>) -> Vec<Address> {
        let name = &self.name;
        let region = told.or(self.region.as_deref());
        let Some((scheme, rest)) = self.endpoint.as_ref().and_then(|endpoint| endpoint.split_once("://"))
        else {
            let region = region.unwrap_or(DEFAULT_REGION).to_owned();
            return vec![Address { url: format!("https://s3.{region}.amazonaws.com/{name}"), region }];
        };
        let host = rest.split([':', '/']).next().unwrap_or(rest);
        let service = host.strip_prefix(&format!("{name}."));
        let region = region.or_else(|| region_in(service.unwrap_or(host))).unwrap_or(DEFAULT_REGION);
        let mut urls = vec![format!("{scheme}://{rest}/{name}")];
        if service.is_some() || rest.ends_with(&format!("/{name}")) {
            urls.push(format!("{scheme}://{rest}"));
        } else if host.contains('.') && host.parse::<IpAddr>().is_err() {
            // The host needs a dot: with the endpoint `storage`, the name `shop.storage` would be a public domain.
            urls.push(format!("{scheme}://{name}.{rest}"));
        }
        urls.into_iter().map(|url| Address { url, region: region.to_owned() }).collect()
    }
}

fn region_in(host: &str) -> Option<&str> {
    let mut regions =
        REGIONAL_HOSTS.iter().filter_map(|(before, after)| host.strip_prefix(before)?.strip_suffix(after));
    regions.find(|region| is_word(region, "-"))
}

/// What the answer to a listing says about the address that it was sent to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Right,
    /// The store is busy or has failed, so nothing is known.
    Unknown,
    /// The bucket is in this region.
    Region(String),
    /// The store says that it wants the bucket in the host name.
    NeedsHostName,
    /// The address may be wrong, or the credentials.
    Refused,
}

impl Verdict {
    pub(super) fn of(address: &Address, status: StatusCode, headers: &HeaderMap, body: &str) -> Self {
        let in_header = headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        let in_body = || Some(body.split_once("<Region>")?.1.split_once('<')?.0);
        let region =
            in_header.or_else(in_body).filter(|region| is_word(region, "-_") && *region != address.region);
        if status.is_success() {
            // A store that does not look at the host name lists the buckets of the account.
            if body.contains("<ListAllMyBucketsResult") { Self::Refused } else { Self::Right }
        } else if status.is_server_error() || matches!(status.as_u16(), 408 | 429) {
            Self::Unknown
        } else if let Some(region) = region {
            Self::Region(region.to_owned())
        } else if body.to_ascii_lowercase().contains("virtual") {
            Self::NeedsHostName
        } else {
            Self::Refused
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(endpoint: Option<&str>, told: Option<&str>) -> Vec<String> {
        let bucket = Bucket { name: "shop".into(), endpoint: endpoint.map(Into::into), region: None };
        bucket.addresses(told).iter().map(|address| format!("{} {}", address.url, address.region)).collect()
    }

    #[test]
    fn bucket_is_tried_in_the_path_and_then_in_the_host_name() {
        assert_eq!(
            addresses(Some("https://t3.example.net:8443"), None),
            ["https://t3.example.net:8443/shop us-east-1", "https://shop.t3.example.net:8443 us-east-1"]
        );
        for endpoint in ["http://127.0.0.1:9000", "http://[::1]:9000", "http://storage:9000"] {
            assert_eq!(addresses(Some(endpoint), None), [format!("{endpoint}/shop us-east-1")]);
        }
    }

    #[test]
    fn endpoint_may_name_the_bucket() {
        for endpoint in ["https://shop.t3.example.net", "https://account.example.net/shop"] {
            assert_eq!(addresses(Some(endpoint), None)[1], format!("{endpoint} us-east-1"));
        }
    }

    #[test]
    fn region_comes_from_the_host_name_or_from_the_store() {
        for (host, region) in [
            ("s3.eu-central-003.backblazeb2.com", "eu-central-003"),
            ("shop.fsn1.your-objectstorage.com", "fsn1"),
            ("s3.eu-west-2.amazonaws.com", "eu-west-2"),
            ("s3.amazonaws.com", "us-east-1"),
        ] {
            let found = addresses(Some(&format!("https://{host}")), None);
            assert!(found.iter().all(|address| address.ends_with(&format!(" {region}"))), "{found:?}");
        }
        assert_eq!(addresses(None, Some("eu-west-2")), ["https://s3.eu-west-2.amazonaws.com/shop eu-west-2"]);
    }

    #[test]
    fn answers_are_told_apart() {
        let address = Address { url: String::new(), region: "us-east-1".into() };
        let verdict = |status, region: Option<&'static str>, body| {
            let header =
                region.map(|region| ("x-amz-bucket-region".parse().unwrap(), region.parse().unwrap()));
            Verdict::of(&address, StatusCode::from_u16(status).unwrap(), &header.into_iter().collect(), body)
        };
        assert_eq!(verdict(200, None, "<ListBucketResult/>"), Verdict::Right);
        assert_eq!(verdict(200, None, "<ListAllMyBucketsResult/>"), Verdict::Refused);
        assert_eq!(verdict(503, None, ""), Verdict::Unknown);
        assert_eq!(verdict(301, Some("eu-west-2"), ""), Verdict::Region("eu-west-2".into()));
        assert_eq!(verdict(400, None, "<Region>fsn1</Region>"), Verdict::Region("fsn1".into()));
        assert_eq!(verdict(400, None, "<Region>example.net/</Region>"), Verdict::Refused);
        assert_eq!(verdict(403, Some("us-east-1"), "<Code>AccessDenied</Code>"), Verdict::Refused);
        assert_eq!(verdict(403, None, "<Code>VirtualHostDomainRequired</Code>"), Verdict::NeedsHostName);
    }
}
