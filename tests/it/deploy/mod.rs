//! Tests of the deployment artifacts: container images, packages and service definitions.

mod containers;
mod manifests;
mod packages;
mod sd_notify;
