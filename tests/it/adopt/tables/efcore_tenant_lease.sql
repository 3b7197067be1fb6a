-- Multi-tenant EF Core; the relay leases rows with no ProcessedAt whose retry time has come, then stamps ProcessedAt.
-- table: "OutboxMessages"
-- event_id: Id
-- aggregate_type: none
-- aggregate_id: AggregateId
-- event_type: MessageType
-- payload: PayloadJson
-- created_at: OccurredAt | CreatedAt
-- due_at: none
-- old_relay: --published ProcessedAt=now
CREATE TABLE "OutboxMessages" (
  "Id" uuid PRIMARY KEY,
  "TenantId" uuid NOT NULL,
  "MessageType" varchar(120) NOT NULL,
  "AggregateId" uuid,
  "PayloadJson" jsonb NOT NULL,
  "OccurredAt" timestamptz NOT NULL,
  "NextAttemptAt" timestamptz NOT NULL,
  "AttemptCount" integer NOT NULL,
  "LockedUntil" timestamptz,
  "LockOwner" varchar(100),
  "ProcessedAt" timestamptz,
  "LastError" varchar(1000),
  "CreatedAt" timestamptz NOT NULL,
  "UpdatedAt" timestamptz NOT NULL
);
CREATE INDEX ON "OutboxMessages" ("LockedUntil", "NextAttemptAt");
CREATE INDEX ON "OutboxMessages" ("ProcessedAt", "NextAttemptAt");
CREATE INDEX ON "OutboxMessages" ("TenantId", "MessageType");
CREATE INDEX ON "OutboxMessages" ("TenantId", "MessageType", "AggregateId");
INSERT INTO "OutboxMessages" ("Id", "TenantId", "MessageType", "AggregateId", "PayloadJson", "OccurredAt", "NextAttemptAt", "AttemptCount", "ProcessedAt", "LastError", "CreatedAt", "UpdatedAt") VALUES
  ('8ac8fd3b-46a4-4223-ab25-4c20f7b6a0dc', 'f1fe34e4-f630-4319-9977-5ab3d930f04c', 'CertificateRequested', '5cfa76c5-6ff8-449f-b879-dba43de38e8c', '{"certificateId": "5cfa76c5-6ff8-449f-b879-dba43de38e8c", "number": "C-2025-410"}', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:11.137+00', 1, '2025-05-14 09:10:13.137+00', NULL, '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:13.137+00'),
  ('3fb43212-afa6-43be-add6-cd0c3626fd2b', 'f1fe34e4-f630-4319-9977-5ab3d930f04c', 'CertificateRequested', 'b8d74119-ae11-4fd0-b5ab-b1c3bbc17f89', '{"certificateId": "b8d74119-ae11-4fd0-b5ab-b1c3bbc17f89", "number": "C-2025-411"}', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:14.228+00', 1, '2025-05-14 09:17:16.228+00', NULL, '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:16.228+00'),
  ('b43c6868-e5bf-41f2-a093-41e646e6f2bc', 'f1fe34e4-f630-4319-9977-5ab3d930f04c', 'CertificateIssued', '5cfa76c5-6ff8-449f-b879-dba43de38e8c', '{"certificateId": "5cfa76c5-6ff8-449f-b879-dba43de38e8c", "number": "C-2025-410"}', '2025-05-14 09:24:17.319+00', '2025-05-14 09:24:47.319+00', 1, NULL, 'timeout', '2025-05-14 09:24:17.319+00', '2025-05-14 09:24:19.319+00'),
  ('9f685032-ecb4-4538-8ed3-715c5363a2d0', 'f1fe34e4-f630-4319-9977-5ab3d930f04c', 'CertificateRequested', '153f00a9-7334-4e0d-89f6-f009691dec50', '{"certificateId": "153f00a9-7334-4e0d-89f6-f009691dec50", "number": "C-2025-412"}', '2025-05-14 09:31:20.410+00', '2025-05-14 09:31:20.410+00', 0, NULL, NULL, '2025-05-14 09:31:20.410+00', '2025-05-14 09:31:20.410+00'),
  ('4b7437e4-e297-4d60-89a3-82b2613b664d', 'f1fe34e4-f630-4319-9977-5ab3d930f04c', 'CertificateIssued', 'b8d74119-ae11-4fd0-b5ab-b1c3bbc17f89', '{"certificateId": "b8d74119-ae11-4fd0-b5ab-b1c3bbc17f89", "number": "C-2025-411"}', '2025-05-14 09:38:23.501+00', '2025-05-14 09:38:23.501+00', 0, NULL, NULL, '2025-05-14 09:38:23.501+00', '2025-05-14 09:38:23.501+00');
