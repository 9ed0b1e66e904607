//! Reads the standard OpenTelemetry environment variables. Like `OARLOCK_*` variables, they
//! override the configuration file. The SDK itself reads the rest: headers, resource attributes,
//! queue limits (`OTEL_BSP_*`) and span limits.

use std::env;
use std::time::Duration;

use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::Sampler;

use super::Settings;

/// Default timeout of an export request.
const EXPORT_DEADLINE: Duration = Duration::from_secs(10);

/// The supported samplers from the specification. The others need an external service.
const SAMPLERS: &[&str] = &[
    "always_on",
    "always_off",
    "traceidratio",
    "parentbased_always_on",
    "parentbased_always_off",
    "parentbased_traceidratio",
];

fn read(name: &str) -> Option<String> {
    // The specification treats an empty variable as unset.
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the full URL to export to, or `None` if tracing is disabled.
pub(super) fn endpoint(settings: &Settings<'_>) -> Option<String> {
    let is_off =
        |name, word: &str| read(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
    if is_off("OTEL_SDK_DISABLED", "true") || is_off("OTEL_TRACES_EXPORTER", "none") {
        return None;
    }
    if let Some(whole) = read("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") {
        return Some(whole);
    }
    let configured = (!settings.endpoint.is_empty()).then(|| settings.endpoint.to_owned());
    let base = read("OTEL_EXPORTER_OTLP_ENDPOINT").or(configured)?;
    Some(format!("{}/v1/traces", base.trim_end_matches('/')))
}

/// Rejects unsupported exporters, protocols and propagators. Baggage is ignored.
pub(super) fn check() -> Result<(), String> {
    // The value `none` disables tracing, and never gets here.
    if let Some(exporter) = read("OTEL_TRACES_EXPORTER")
        && !exporter.eq_ignore_ascii_case("otlp")
    {
        return Err(format!("OTEL_TRACES_EXPORTER must be otlp or none, got {exporter:?}."));
    }
    // The variable for traces takes precedence over the general one.
    let names = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
    if let Some((name, protocol)) = first_of(names)
        && protocol != "http/protobuf"
    {
        return Err(format!(
            "{name} is {protocol:?}, but only http/protobuf (port 4318) is supported."
        ));
    }
    // W3C trace context is the only format that is read from request headers.
    if let Some(propagators) = read("OTEL_PROPAGATORS")
        && !propagators.split(',').any(|name| name.trim().eq_ignore_ascii_case("tracecontext"))
    {
        return Err(format!("OTEL_PROPAGATORS is {propagators:?}, but must include tracecontext."));
    }
    Ok(())
}

/// The first of these variables that is set.
fn first_of(names: [&str; 2]) -> Option<(&str, String)> {
    names.into_iter().find_map(|name| Some((name, read(name)?)))
}

/// Selects the sampler. Returns `None` if `OTEL_TRACES_SAMPLER` is set, which the SDK then reads.
/// Otherwise new traces are sampled at the configured ratio, and propagated traces follow their
/// parent.
pub(super) fn sampler(settings: &Settings<'_>) -> Result<Option<Sampler>, String> {
    match read("OTEL_TRACES_SAMPLER") {
        Some(name) if SAMPLERS.contains(&name.as_str()) => {
            // Only the ratio samplers use the argument, and it is optional.
            let ratio = read("OTEL_TRACES_SAMPLER_ARG").map(|ratio| ratio.trim().parse());
            let is_bad = |ratio| !matches!(ratio, Ok(ratio) if (0.0..=1.0).contains(&ratio));
            if name.ends_with("traceidratio") && ratio.is_some_and(is_bad) {
                return Err(
                    "OTEL_TRACES_SAMPLER_ARG must be between 0.0 (none) and 1.0 (all).".to_owned()
                );
            }
            Ok(None)
        }
        Some(name) => Err(format!(
            "OTEL_TRACES_SAMPLER is {name:?}; supported values: {}.",
            SAMPLERS.join(", ")
        )),
        None => {
            let ours = Sampler::TraceIdRatioBased(settings.sample_ratio);
            Ok(Some(Sampler::ParentBased(Box::new(ours))))
        }
    }
}

/// Builds the resource attributes that identify this node.
pub(super) fn resource(settings: &Settings<'_>) -> Resource {
    let attributes = read("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    let names = |key: &str| attributes.split(',').any(|pair| pair.trim_start().starts_with(key));
    let mut resource = Resource::builder();
    if read("OTEL_SERVICE_NAME").is_none() && !names("service.name=") {
        resource = resource.with_service_name(settings.service_name.to_owned());
    }
    let own = [
        ("service.version", env!("CARGO_PKG_VERSION").to_owned()),
        ("service.instance.id", settings.node_id.to_string()),
    ];
    let unset = own.into_iter().filter(|(key, _)| !names(&format!("{key}=")));
    resource
        .with_attributes(unset.map(|(key, value)| opentelemetry::KeyValue::new(key, value)))
        .build()
}

/// Returns the timeout of one export request.
pub(super) fn deadline() -> Result<Duration, String> {
    let names = ["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"];
    let Some((name, ms)) = first_of(names) else { return Ok(EXPORT_DEADLINE) };
    let parsed = ms.trim().parse().map(Duration::from_millis);
    parsed.map_err(|_| format!("{name} must be a number of milliseconds, got {ms:?}."))
}
