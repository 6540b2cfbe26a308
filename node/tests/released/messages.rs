//! Checks the released gRPC calls, messages and fields, including internal ones, because a cluster is upgraded one
//! process at a time.

use crate::facts;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use std::collections::BTreeSet;

#[test]
fn calls_messages_and_fields_are_those_that_were_released() {
    let sets = [
        understudy_proto::FILE_DESCRIPTOR_SET,
        understudy_etcd::json::FILE_DESCRIPTOR_SET,
    ];
    let sets =
        sets.map(|set| FileDescriptorSet::decode(set).expect("the build wrote the descriptors"));
    let mut facts = BTreeSet::new();
    for file in sets.into_iter().flat_map(|set| set.file) {
        let package = format!(".{}", file.package());
        // These files come with the protobuf compiler.
        if package == ".google.protobuf" {
            continue;
        }
        for service in &file.service {
            for call in &service.method {
                let stream = |streams| if streams { "stream " } else { "" };
                facts.insert(format!(
                    "{package}.{}/{} ({}{}) returns ({}{})",
                    service.name(),
                    call.name(),
                    stream(call.client_streaming()),
                    call.input_type(),
                    stream(call.server_streaming()),
                    call.output_type(),
                ));
            }
        }
        for message in &file.message_type {
            message_facts(&package, message, &mut facts);
        }
        for each in &file.enum_type {
            enum_facts(&package, each, &mut facts);
        }
    }
    facts::assert_recorded("messages.txt", &facts);
}

fn message_facts(scope: &str, message: &DescriptorProto, facts: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    facts.insert(name.clone());
    for field in &message.field {
        let label = match field.label() {
            Label::Repeated => "repeated ",
            _ if field.proto3_optional() => "optional ",
            _ => "",
        };
        let kind = match field.r#type() {
            Type::Message | Type::Enum => field.type_name().to_string(),
            plain => plain
                .as_str_name()
                .trim_start_matches("TYPE_")
                .to_lowercase(),
        };
        let choice = match field.oneof_index {
            Some(index) if !field.proto3_optional() => {
                format!(" in {}", message.oneof_decl[index as usize].name())
            }
            _ => String::new(),
        };
        facts.insert(format!(
            "{name}.{} = {}: {label}{kind}{choice}",
            field.name(),
            field.number()
        ));
    }
    for nested in &message.nested_type {
        message_facts(&name, nested, facts);
    }
    for nested in &message.enum_type {
        enum_facts(&name, nested, facts);
    }
}

fn enum_facts(scope: &str, each: &EnumDescriptorProto, facts: &mut BTreeSet<String>) {
    for value in &each.value {
        let name = each.name();
        facts.insert(format!(
            "{scope}.{name}.{} = {}",
            value.name(),
            value.number()
        ));
    }
}
