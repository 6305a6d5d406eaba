package example;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.loadbalancer.LoadBalancerClient;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** The provider and the consumer. They differ only in `spring.application.name`. */
@SpringBootApplication
@RestController
public class Greeter {
    private final Environment settings;
    private final LoadBalancerClient services;
    private final RestClient http = RestClient.create();

    Greeter(Environment settings, LoadBalancerClient services) {
        this.settings = settings;
        this.services = services;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Greeter.class, arguments);
    }

    @GetMapping("/greeting")
    String greet() {
        return settings.getProperty("greeting", "hello") + " from " + settings.getProperty("region") + "\n";
    }

    @GetMapping("/call")
    String call() throws java.io.IOException {
        return services.execute("provider", instance -> http.get().uri(instance.getUri() + "/greeting").retrieve().body(String.class));
    }
}
