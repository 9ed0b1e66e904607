//! Reports the namespaces that the admission policies do not protect.
//!
//! The gate only writes annotations. If a policy or a binding was never installed, or was deleted or
//! edited, every deployment passes although the gate reports a freeze. The gate therefore reads these
//! objects at each poll interval, and applies one rule: each policy that a namespace needs exists,
//! and each binding of that policy exists, denies, and selects the whole namespace. It does not
//! interpret the expressions of a policy, which operators may adapt.
//!
//! The result goes only to the log and to a metric. It never stops the gate or makes it unready,
//! because the annotations and the webhook are still needed.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::sleep;

use super::mirror::GATED;
use super::{GatedNamespace, POLL_INTERVAL};
use crate::cli::commands::kubernetes::api_client::{ApiServer, KubernetesError};
use crate::cli::note;

const API_PATH: &str = "/apis/admissionregistration.k8s.io/v1";
/// The label that Kubernetes sets to the name of each namespace.
const NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// Number of namespaces that a log line lists.
const NAMES_SHOWN_MAX: usize = 5;

/// An admission policy of the manifests. The gate's `ClusterRole` lists the same names.
struct Policy {
    name: &'static str,
    bindings: &'static [&'static str],
    /// The label that is `true` on the namespaces that need the policy.
    label: &'static str,
}

const POLICIES: [Policy; 2] = [
    Policy {
        name: "oarlock-freeze",
        bindings: &["oarlock-freeze", "oarlock-freeze-by-name"],
        label: GATED,
    },
    Policy { name: "oarlock-fencing", bindings: &["oarlock-fencing"], label: "oarlock/fencing" },
];

pub(super) type Labels = BTreeMap<String, String>;

/// Descriptions of what is wrong, each with the names of the affected namespaces.
type Gaps<'a> = BTreeMap<String, BTreeSet<&'a str>>;

/// Checks the policies until the future is dropped, and logs each change of the result.
pub(super) async fn run(api: &ApiServer, namespaces: &[GatedNamespace]) {
    // A gap is a missing or defective admission policy or binding, which lets deployments pass
    // despite a freeze. Having none is the expected state, so it is logged only after a problem.
    let mut logged_summary = Ok(Gaps::new());
    loop {
        // The labels of a namespace say which policies it needs.
        let mut labels_by_name = BTreeMap::new();
        for namespace in namespaces {
            if let Some(labels) = synced_labels(namespace) {
                labels_by_name.insert(namespace.name.as_str(), labels);
            }
        }
        let result = find_gaps(api, &labels_by_name).await;

        // Without the policies or without the labels of a namespace, its protection is unknown.
        for namespace in namespaces {
            let name = namespace.name.as_str();
            let is_protected = match &result {
                Ok(gaps) if labels_by_name.contains_key(name) => {
                    Some(!gaps.values().any(|affected| affected.contains(name)))
                }
                _ => None,
            };
            namespace.metrics.record_protection(is_protected);
        }

        // Errors are compared by their HTTP status, because the messages of consecutive errors can
        // differ in their details.
        let summary = match &result {
            Ok(gaps) => Ok(gaps.clone()),
            Err(error) => Err(error.status()),
        };
        if summary != logged_summary {
            log(&result);
            logged_summary = summary;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the labels that a namespace has once it exists and is synced, or `None` if the gate has
/// not been able to read it yet.
fn synced_labels(namespace: &GatedNamespace) -> Option<Labels> {
    let mut labels = namespace.labels()?;
    labels.insert(NAME_LABEL.to_owned(), namespace.name.clone());
    labels.insert(GATED.to_owned(), "true".to_owned());
    Some(labels)
}

/// Reads the policies and their bindings, and checks them against each namespace. Returns the gaps,
/// which are missing or defective objects, each with the namespaces that it leaves unprotected.
async fn find_gaps<'a>(
    api: &ApiServer,
    labels_by_name: &BTreeMap<&'a str, Labels>,
) -> Result<Gaps<'a>, KubernetesError> {
    let mut gaps = Gaps::new();
    for policy in &POLICIES {
        let policy_spec = get_spec(api, "validatingadmissionpolicies", policy.name).await?;
        let mut bindings = Vec::new();
        for &name in policy.bindings {
            // A binding that cannot be parsed counts as empty, and so as defective.
            let spec = get_spec(api, "validatingadmissionpolicybindings", name).await?;
            let binding = spec.map(|spec| Binding::deserialize(spec).unwrap_or_default());
            bindings.push((name, binding));
        }

        for (&namespace, labels) in labels_by_name {
            // A label says whether the namespace needs this policy. Every gated namespace needs the
            // one that enforces freezes, but the one that checks fencing tokens is optional.
            let needs_policy = labels.get(policy.label).is_some_and(|value| value == "true");
            if !needs_policy {
                continue;
            }

            if policy_spec.is_none() {
                let gap = format!("the ValidatingAdmissionPolicy {} does not exist", policy.name);
                gaps.entry(gap).or_default().insert(namespace);
            }
            for (name, binding) in &bindings {
                if let Some(defect) = defect(binding.as_ref(), policy.name, labels) {
                    let gap = format!("the ValidatingAdmissionPolicyBinding {name} {defect}");
                    gaps.entry(gap).or_default().insert(namespace);
                }
            }
        }
    }
    Ok(gaps)
}

/// Returns the `spec` of an object, or `None` if the object does not exist.
async fn get_spec(
    api: &ApiServer,
    resource: &str,
    name: &str,
) -> Result<Option<Value>, KubernetesError> {
    match api.get(&format!("{API_PATH}/{resource}/{name}")).await {
        Ok(object) => Ok(Some(object["spec"].clone())),
        Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns why a binding does not enforce the policy in a namespace with these labels.
fn defect(binding: Option<&Binding>, policy: &str, labels: &Labels) -> Option<&'static str> {
    let Some(binding) = binding else { return Some("does not exist") };
    if binding.policy_name != policy {
        Some("refers to another policy")
    } else if !binding.validation_actions.contains("Deny") {
        Some("does not have the action Deny")
    } else if !binding.match_resources.namespace_selector.matches(labels) {
        Some("does not select the namespace")
    } else if !binding.match_resources.selects_all_objects() {
        Some("selects only some objects")
    } else {
        None
    }
}

fn log(result: &Result<Gaps<'_>, KubernetesError>) {
    match result {
        Ok(gaps) if gaps.is_empty() => note("oarlock: the admission policies are in force"),
        Ok(gaps) => {
            for (gap, names) in gaps {
                note(&format!(
                    "oarlock: {} not protected: {gap}; apply the gate's manifests or chart again, \
                     with all its namespaces",
                    subject(names)
                ));
            }
        }
        Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => note(&format!(
            "oarlock: the gate is not permitted to check the admission policies; apply the \
             ClusterRole oarlock-gate of this release ({error})"
        )),
        Err(error) => note(&format!("oarlock: cannot check the admission policies: {error}")),
    }
}

/// Returns the start of a sentence about the namespaces, such as "namespace shop is".
fn subject(names: &BTreeSet<&str>) -> String {
    let shown = names.iter().take(NAMES_SHOWN_MAX).copied().collect::<Vec<_>>().join(", ");
    match names.len() {
        1 => format!("namespace {shown} is"),
        ..=NAMES_SHOWN_MAX => format!("namespaces {shown} are"),
        count => format!("namespaces {shown} and {} more are", count - NAMES_SHOWN_MAX),
    }
}

/// The `spec` of a `ValidatingAdmissionPolicyBinding`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Binding {
    policy_name: String,
    validation_actions: BTreeSet<String>,
    match_resources: MatchResources,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MatchResources {
    namespace_selector: LabelSelector,
    object_selector: LabelSelector,
    resource_rules: Vec<Value>,
    exclude_resource_rules: Vec<Value>,
}

impl MatchResources {
    fn selects_all_objects(&self) -> bool {
        self.object_selector.match_labels.is_empty()
            && self.object_selector.match_expressions.is_empty()
            && self.resource_rules.is_empty()
            && self.exclude_resource_rules.is_empty()
    }
}

/// A label selector of Kubernetes. An empty selector matches everything.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LabelSelector {
    match_labels: Labels,
    match_expressions: Vec<LabelRequirement>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LabelRequirement {
    key: String,
    operator: String,
    values: BTreeSet<String>,
}

impl LabelSelector {
    fn matches(&self, labels: &Labels) -> bool {
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(|requirement| requirement.matches(labels))
    }
}

impl LabelRequirement {
    fn matches(&self, labels: &Labels) -> bool {
        let value = labels.get(&self.key);
        let is_listed = value.is_some_and(|value| self.values.contains(value));
        match self.operator.as_str() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gate_evaluates_every_kind_of_namespace_selector() {
        let labels = Labels::from([("team".to_owned(), "shop".to_owned())]);
        let matches = |selector: Value| {
            LabelSelector::deserialize(selector).expect("the selector parses").matches(&labels)
        };
        assert!(matches(json!({})) && matches(json!({ "matchLabels": { "team": "shop" } })));
        assert!(!matches(json!({ "matchLabels": { "team": "shop", "tier": "web" } })));
        for (key, operator, value, expected) in [
            ("team", "In", "shop", true),
            ("team", "In", "blog", false),
            ("tier", "In", "shop", false),
            ("team", "NotIn", "shop", false),
            ("tier", "NotIn", "shop", true),
            ("team", "Exists", "", true),
            ("tier", "Exists", "", false),
            ("team", "DoesNotExist", "", false),
            ("tier", "DoesNotExist", "", true),
        ] {
            let requirement = json!({ "key": key, "operator": operator, "values": [value] });
            let selector = json!({ "matchExpressions": [requirement] });
            assert_eq!(matches(selector), expected, "{key} {operator} {value}");
        }
    }

    #[test]
    fn gate_reports_a_binding_that_selects_only_some_objects() {
        let defect_of = |resources: Value| {
            let spec = json!({
                "policyName": "freeze", "validationActions": ["Deny"], "matchResources": resources,
            });
            let binding = Binding::deserialize(spec).expect("the binding parses");
            defect(Some(&binding), "freeze", &Labels::new())
        };
        assert_eq!(defect_of(json!({ "objectSelector": {} })), None);
        for resources in [
            json!({ "objectSelector": { "matchLabels": { "team": "shop" } } }),
            json!({ "resourceRules": [{ "resources": ["cronjobs"] }] }),
            json!({ "excludeResourceRules": [{ "resources": ["deployments"] }] }),
        ] {
            assert_eq!(defect_of(resources), Some("selects only some objects"));
        }
    }

    #[test]
    fn gate_log_lists_only_the_first_unprotected_namespaces() {
        assert_eq!(subject(&["shop"].into()), "namespace shop is");
        assert_eq!(subject(&["a", "b"].into()), "namespaces a, b are");
        let many = ["a", "b", "c", "d", "e", "f", "g"].into();
        assert_eq!(subject(&many), "namespaces a, b, c, d, e and 2 more are");
    }
}
