-- EF Core module with its own schema; a worker takes rows that are not Published and sets the flag.
-- table: subscription."OutboxMessages"
-- event_id: Id
-- aggregate_type: none
-- aggregate_id: ObjectId
-- event_type: EventType
-- payload: Payload
-- created_at: CreatedDateTime
-- due_at: none
-- old_relay: --published Published=true --pending Published=false
CREATE SCHEMA subscription;
CREATE TABLE subscription."OutboxMessages" (
  "Id" uuid PRIMARY KEY DEFAULT gen_random_uuid(),
  "RowVersion" bytea,
  "CreatedDateTime" timestamptz NOT NULL,
  "UpdatedDateTime" timestamptz,
  "EventType" text,
  "TriggeredById" uuid NOT NULL,
  "ObjectId" text,
  "Payload" text,
  "Published" boolean NOT NULL,
  "ActivityId" text
);
INSERT INTO subscription."OutboxMessages" ("Id", "CreatedDateTime", "UpdatedDateTime", "EventType", "TriggeredById", "ObjectId", "Payload", "Published", "ActivityId") VALUES
  ('17f0e77d-aaeb-4686-9b51-7272255a3355', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:15.137+00', 'PLAN_CREATED', '39ae678d-515b-4b07-843d-65ec0db41c81', '93e9f59b-9bb3-4f0a-86ac-eac69eb1c2e0', '{"Id": "93e9f59b-9bb3-4f0a-86ac-eac69eb1c2e0", "Name": "Starter", "PriceMonthly": 9, "IsActive": true}', true, '00-a80f5fbaa9d042a385812369683dada3-3afbb5fc65134757-01'),
  ('13ef16dd-228c-492f-95fc-0d51058bd2bb', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:18.228+00', 'PLAN_CREATED', '39ae678d-515b-4b07-843d-65ec0db41c81', 'cbeeac87-e345-423a-af55-67212e9d7aaf', '{"Id": "cbeeac87-e345-423a-af55-67212e9d7aaf", "Name": "Team", "PriceMonthly": 20, "IsActive": true}', true, '00-66df288eba6c4e33b21b8ca8755ad4f6-479d6f39be934a2a-01'),
  ('03a5c5a7-e15e-4917-8731-14388a2f7f42', '2025-05-14 09:24:17.319+00', NULL, 'PLAN_UPDATED', '39ae678d-515b-4b07-843d-65ec0db41c81', '93e9f59b-9bb3-4f0a-86ac-eac69eb1c2e0', '{"Id": "93e9f59b-9bb3-4f0a-86ac-eac69eb1c2e0", "Name": "Starter", "PriceMonthly": 11, "IsActive": true}', false, '00-2d23ed4952664ac7b6b83ed8a7b5dbec-b7591f2810d34f43-01'),
  ('ae9b3dee-dccb-4d13-b862-6f980a22fbf9', '2025-05-14 09:31:20.410+00', NULL, 'PLAN_CREATED', '39ae678d-515b-4b07-843d-65ec0db41c81', '664288d8-4d29-4e5e-8eb1-2942d8b60441', '{"Id": "664288d8-4d29-4e5e-8eb1-2942d8b60441", "Name": "Scale", "PriceMonthly": 32, "IsActive": true}', false, '00-d6bad644c05940899a099928dfe5395b-b485782ca91642b0-01'),
  ('69cb455d-e399-4deb-a513-324d20ae04b9', '2025-05-14 09:38:23.501+00', NULL, 'PLAN_UPDATED', '39ae678d-515b-4b07-843d-65ec0db41c81', 'cbeeac87-e345-423a-af55-67212e9d7aaf', '{"Id": "cbeeac87-e345-423a-af55-67212e9d7aaf", "Name": "Team", "PriceMonthly": 23, "IsActive": true}', false, '00-15d748aabfe641fcb5b96adea7cad5cd-99e9eafe6b1b428a-01');
