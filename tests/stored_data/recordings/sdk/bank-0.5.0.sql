BEGIN TRANSACTION;
CREATE TABLE "bank_account" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "balance" integer NOT NULL, "token" char(32) NOT NULL, "paid_at" datetime NULL, "number" integer NULL UNIQUE, "parent_id" integer NULL REFERENCES "bank_account" ("id") DEFERRABLE INITIALLY DEFERRED);
INSERT INTO "bank_account" VALUES(1,21,'4adc5ffb25a04149aed3c70f00ef1b58',NULL,NULL,NULL);
INSERT INTO "bank_account" VALUES(2,11,'f9173c30e4ad4da9b18596a7bbc4be58',NULL,NULL,NULL);
INSERT INTO "bank_account" VALUES(3,0,'d65ef25f77134e6aa08c3be7a60fb4c2',NULL,NULL,NULL);
INSERT INTO "bank_account" VALUES(4,0,'7367e525246f476caf8c1e3127f9a6f2',NULL,NULL,NULL);
CREATE TABLE "django_migrations" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "app" varchar(255) NOT NULL, "name" varchar(255) NOT NULL, "applied" datetime NOT NULL);
INSERT INTO "django_migrations" VALUES(1,'holdfast','0001_outbox','2027-01-05 14:54:33.945601');
INSERT INTO "django_migrations" VALUES(2,'holdfast','0002_task_record','2027-01-05 14:54:34.074730');
INSERT INTO "django_migrations" VALUES(3,'holdfast','0003_transactions','2027-01-05 14:54:34.138697');
CREATE TABLE holdfast_outbox (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    service TEXT NOT NULL,
    handler TEXT NOT NULL,
    key TEXT,
    body TEXT,
    data BLOB,
    headers TEXT,
    position INTEGER,
    refused TEXT
);
CREATE TABLE holdfast_outbox_reader (producer TEXT NOT NULL, position INTEGER NOT NULL);
INSERT INTO "holdfast_outbox_reader" VALUES('432a808371422c228e9b3e67e7bb80b5',0);
CREATE TABLE "holdfast_taskrecord" ("id" char(32) NOT NULL PRIMARY KEY, "backend" text NOT NULL, "task_path" text NOT NULL, "queue_name" text NOT NULL, "priority" integer NOT NULL, "run_after" datetime NULL, "arguments" text NOT NULL, "status" varchar(10) NOT NULL, "return_value" text NOT NULL, "errors" text NOT NULL, "worker_ids" text NOT NULL, "enqueued_at" datetime NOT NULL, "started_at" datetime NULL, "last_attempted_at" datetime NULL, "finished_at" datetime NULL);
CREATE TABLE holdfast_transactions (
    reference TEXT NOT NULL PRIMARY KEY,
    cluster INTEGER NOT NULL,
    history INTEGER NOT NULL,
    invocation TEXT NOT NULL,
    step TEXT NOT NULL,
    arguments TEXT,
    result BLOB,
    fence TEXT,
    gone_at_ms INTEGER,
    unfinished INTEGER,
    CONSTRAINT holdfast_transactions_unfinished FOREIGN KEY (unfinished)
        REFERENCES holdfast_transactions_guard (id) DEFERRABLE INITIALLY DEFERRED
);
INSERT INTO "holdfast_transactions" VALUES('e232be94f01af85d64d2ac833cf86caa',7,0,'inv_1aMjt5hqlWCC1DylSOPnBAA5cxvNM0yNcB','add_bonus','71ded244fb2bdf1e467040dffd443b42',X'31',NULL,NULL,NULL);
INSERT INTO "holdfast_transactions" VALUES('ae9cd3caac6f67662d3bec3006fc6e23',7,0,'inv_1aMjt5hqlWCC1DylSOPnBAA5cxvNM0yNcB','credit','175f6b04d66ca83bd2d8bd1b4b3a34b1',X'',NULL,NULL,NULL);
INSERT INTO "holdfast_transactions" VALUES('1ff5608b3da812a0ca7ea2c188a4a027',7,0,'inv_1aMjt5hqlWCC1DylSOPnBAA5cxvNM0yNcB','add_bonus','71ded244fb2bdf1e467040dffd443b42',X'31',NULL,NULL,NULL);
INSERT INTO "holdfast_transactions" VALUES('169b9e47be4b64ff6faa4ae6e6075a9c',7,0,'inv_1aMjt5hqlWCC1DylSOPnBAA5cxvNM0yNcB','credit','175f6b04d66ca83bd2d8bd1b4b3a34b1',X'',NULL,NULL,NULL);
INSERT INTO "holdfast_transactions" VALUES('78235e14521f8ad908d6a7f3374f0fa1',7,0,'inv_1aMjt5hqlWCC1DylSOPnBAA5cxvNM0yNcB','add_bonus','47e8fa0023b07c17e0fba1daa3af891c',X'31',NULL,NULL,NULL);
CREATE TABLE holdfast_transactions_guard (id INTEGER NOT NULL PRIMARY KEY);
CREATE INDEX "holdfast_taskrecord_finished_at_e6ab93b1" ON "holdfast_taskrecord" ("finished_at");
CREATE INDEX "bank_account_parent_id_14b97019" ON "bank_account" ("parent_id");
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('django_migrations',3);
INSERT INTO "sqlite_sequence" VALUES('bank_account',4);
COMMIT;
