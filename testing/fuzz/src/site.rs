//! The requests of another site, with their frames and manifests. Nothing panics or takes much memory.

pub fn run(data: &[u8]) {
    replication::wire::accepts(data);
    // A mutation that changes the length of the head would hardly ever be read.
    replication::wire::accepts(&[&(data.len() as u64).to_le_bytes(), data].concat());
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_first_inputs_are_valid() {
        let head = include_bytes!("../corpus/site/finish");
        assert!(replication::wire::accepts(
            &[&(head.len() as u64).to_le_bytes(), &head[..]].concat()
        ));
        assert!(replication::wire::accepts(include_bytes!(
            "../corpus/site/write"
        )));
    }
}
