//! Compiles the .proto files without protoc: protox parses, tonic-prost-build generates.

use prost::Message;
use prost_types::FileDescriptorSet;
use std::{env, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "understudy/v1/objects.proto",
        "understudy/v1/request_log.proto",
        "understudy/v1/naming.proto",
        "understudy/v1/cluster.proto",
        "understudy/v1/internal.proto",
        "understudy/v1/agent.proto",
        "understudy/v1/backup.proto",
        "understudy/v1/usage.proto",
        "understudy/v1/distribution.proto",
        "understudy/v1/maintenance.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    println!("cargo:rerun-if-changed=understudy/v1/types.proto");
    println!("cargo:rerun-if-changed=understudy/v1/access.proto");
    let descriptors = protox::compile(files, ["."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("understudy.v1.bin"), descriptors.encode_to_vec())?;
    fs::write(out.join("calls.rs"), calls(&descriptors))?;
    let grpc = env::var_os("CARGO_FEATURE_GRPC").is_some();
    tonic_prost_build::configure()
        .enum_attribute(
            ".understudy.v1.GetOutcomeResponse.Part.Fate",
            "#[non_exhaustive]",
        )
        .bytes(".")
        .codec_path("crate::codec::Messages")
        .build_client(grpc)
        .build_server(grpc)
        .compile_fds(descriptors)?;
    Ok(())
}

/// Generates the enum `Call`, with a variant for each method of each service, so that code can match on all methods
/// exhaustively.
fn calls(descriptors: &FileDescriptorSet) -> String {
    let services = descriptors.file.iter().flat_map(|file| &file.service);
    let calls: Vec<(&str, &str)> = services
        .flat_map(|service| {
            let methods = service.method.iter();
            methods.map(|method| (service.name(), method.name()))
        })
        .collect();
    let lines = |line: &dyn Fn(&str, &str) -> String| -> String {
        let lines = calls.iter().map(|(service, method)| line(service, method));
        lines.collect()
    };
    let names = lines(&|service, method| format!("    {service}{method},\n"));
    let all = lines(&|service, method| format!("        Call::{service}{method},\n"));
    let arms = lines(&|service, method| {
        format!("            Call::{service}{method} => (\"{service}\", \"{method}\"),\n")
    });
    format!(
        "/// A method of a service.\n#[derive(Clone, Copy, Debug, PartialEq, Eq)]\npub enum Call {{\n{names}}}\n\n\
         impl Call {{\n    /// In the order of the `.proto` files.\n    pub const ALL: &'static [Call] = &[\n{all}    ];\n\n\
         \x20   /// Returns the names of the service and the method.\n    pub const fn names(self) -> (&'static str, &'static str) {{\n\
         \x20       match self {{\n{arms}        }}\n    }}\n}}\n"
    )
}
