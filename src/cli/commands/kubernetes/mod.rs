//! The commands that run in a pod and use the Kubernetes API: `gate` enforces freezes, and
//! `update_pods` is the upgrade hook of the Helm chart.

mod api_client;
pub(crate) mod gate;
pub(crate) mod update_pods;
