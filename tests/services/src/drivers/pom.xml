<!-- The Java producer's driver. The installer passes jdbc.version. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>outbox</groupId>
  <artifactId>test-driver</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.postgresql</groupId>
      <artifactId>postgresql</artifactId>
      <version>${jdbc.version}</version>
    </dependency>
  </dependencies>
</project>
