-- pgbench's TPC-B transaction with an ID. The client prints the ID when the server has acknowledged the commit.
\set id random(1, 9000000000000000000)
\set aid random(1, 100000)
\set tid random(1, 10)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta;
INSERT INTO pgbench_history VALUES (:tid, 1, :aid, :delta, now(), CAST(:id AS bigint));
COMMIT;
\shell echo acknowledged :id
