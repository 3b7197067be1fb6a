// The application's TypeORM entities and data source.
import { Column, DataSource, Entity, Not, PrimaryColumn, PrimaryGeneratedColumn } from "typeorm";

@Entity("shop_order")
class Order {
  @PrimaryColumn("bigint") id!: string;
  @Column("text") status!: string;
}

// BLOCK 0

declare const process: { env: { DATABASE_URL: string } };

export const dataSource = new DataSource({
  type: "postgres",
  url: process.env.DATABASE_URL,
  entities: [Order, OutboxEvent],
  migrations: ["migrations/*.js"],
});

export async function write() {
  const order = await dataSource.manager.findOneByOrFail(Order, { id: "7" });
  // BLOCK 1
}

export async function read() {
  const [event] = await dataSource.manager.find(OutboxEvent);
  console.log(JSON.stringify([event.aggregate_type, event.aggregate_id, event.event_type, event.payload]));
}
