//! The end of docs/security.md: what each gRPC method demands, from the rules by which the ports decide.

use crate::made::{is_up_to_date, row};
use understudy_ports::access::calls::{Needs, needs_of};
use understudy_proto::Call;

fn words(needs: Needs) -> String {
    match needs {
        Needs::Nothing => "nothing".to_string(),
        Needs::Role(roles) => {
            let roles: Vec<String> = roles
                .iter()
                .map(|role| format!("`{}`", role.word()))
                .collect();
            format!("a certificate with the role {}", roles.join(" or "))
        }
        Needs::Cluster(right) => format!("`{} --cluster`", right.word()),
        Needs::Content => "the right to what it names".to_string(),
    }
}

/// Service by service.
fn methods_that_need(needs: Needs) -> String {
    let calls = Call::ALL.iter().filter(|call| needs_of(**call) == needs);
    let names: Vec<_> = calls.map(|call| call.names()).collect();
    let services = names.chunk_by(|one, next| one.0 == next.0).map(|names| {
        let methods = names.iter().map(|(_, method)| format!("`{method}`"));
        format!("{}: {}", names[0].0, methods.collect::<Vec<_>>().join(", "))
    });
    services.collect::<Vec<_>>().join("; ")
}

#[test]
fn the_page_of_security_says_what_each_call_needs() {
    let mut table = row(["need", "methods"]) + &row(["---", "---"]);
    let mut listed = Vec::new();
    for needs in Call::ALL.iter().map(|call| needs_of(*call)) {
        if !listed.contains(&needs) {
            listed.push(needs);
            table += &row([&words(needs), &methods_that_need(needs)]);
        }
    }
    is_up_to_date("docs/security.md", &table);
}
