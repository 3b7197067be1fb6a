// A NestJS microservice on RabbitMQ. Arguments: the broker's URL and the exchange.
const { Controller, Module } = require("@nestjs/common");
const { NestFactory } = require("@nestjs/core");
const { EventPattern, Ctx, Payload, Transport } = require("@nestjs/microservices");

class Billing {
  placed(order, context) {
    console.log(`handled ${order.orderId} ${context.getMessage().properties.messageId}`);
  }
}
class App {}

// Node.js has no decorator syntax, so these are the calls that TypeScript would generate.
Payload()(Billing.prototype, "placed", 0);
Ctx()(Billing.prototype, "placed", 1);
EventPattern("order.placed")(Billing.prototype, "placed", Object.getOwnPropertyDescriptor(Billing.prototype, "placed"));
Controller()(Billing);
Module({ controllers: [Billing] })(App);

async function main(url, exchange) {
  const options = { urls: [url], queue: `${exchange}_billing`, exchange, wildcards: true };
  const app = await NestFactory.createMicroservice(App, { transport: Transport.RMQ, options });
  await app.listen();
  console.log("ready");
}

main(...process.argv.slice(2));
