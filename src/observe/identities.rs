//! Metrics about the usage and the quotas of each identity.
//!
//! A series exists only while its value is not zero. The number of identities is limited, and their
//! names need no escaping.

use oarlock_service::access::usage::report::UsageReport;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use crate::register::{Registry, U64Gauge, family};

type Labels = [(&'static str, String); 2];

/// The series by identity and resource.
pub(crate) struct IdentityMetrics {
    used: Family<Labels, U64Gauge>,
    quota: Family<Labels, U64Gauge>,
    rejections: Family<Labels, Counter>,
}

impl IdentityMetrics {
    /// Registers the metrics for each identity's usage of the resources that all identities share.
    pub(crate) fn new(r: &mut Registry) -> Self {
        Self {
            used: family(
                r,
                "identity_used",
                &["identity", "resource"],
                "Current usage of a shared resource by an identity",
            ),
            quota: family(
                r,
                "identity_quota",
                &["identity", "resource"],
                "Quota of an identity for a shared resource",
            ),
            rejections: family(
                r,
                "identity_rejections",
                &["identity", "resource"],
                "Rejections and evictions because an identity reached its quota or its share",
            ),
        }
    }

    /// Replaces all series. The caller excludes concurrent scrapes.
    pub(crate) fn update(&self, report: &UsageReport) {
        self.used.clear();
        self.quota.clear();
        self.rejections.clear();

        for (name, resources) in &report.identities {
            for (resource, usage) in resources {
                let labels = || [("identity", name.clone()), ("resource", resource.label().into())];
                if usage.used > 0 {
                    self.used.get_or_create(&labels()).set(usage.used);
                }
                if let Some(quota) = usage.quota {
                    self.quota.get_or_create(&labels()).set(quota.into());
                }
                if usage.rejected_total > 0 {
                    self.rejections.get_or_create(&labels()).inc_by(usage.rejected_total);
                }
            }
        }
    }
}
