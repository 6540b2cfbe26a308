//! The command-line arguments of a cluster's servers: their names and the managers' addresses.

/// The internal addresses of the initial managers, in the order of their ids.
pub struct Founders(pub Vec<String>);

impl Founders {
    /// Returns a manager's arguments. A manager that is not an initial one waits to be added.
    pub fn manager(&self, id: u64) -> Vec<String> {
        let mut arguments = vec![
            "manager".to_string(),
            format!("--id={id}"),
            format!("--name=manager-{id}"),
        ];
        if id <= self.0.len() as u64 {
            let initial = (1_u64..).zip(&self.0);
            let initial = initial.map(|(id, address)| format!("{id}@{address}"));
            let initial: Vec<String> = initial.collect();
            arguments.push(format!("--initial-managers={}", initial.join(",")));
        }
        arguments
    }

    pub fn node(&self, number: usize) -> Vec<String> {
        vec![
            "node".to_string(),
            format!("--name=node-{number}"),
            format!("--managers={}", self.0.join(",")),
        ]
    }
}
