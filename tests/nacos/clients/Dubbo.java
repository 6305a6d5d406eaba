// Calls a provider that it finds through the registry. Arguments: HOST:PORT NAMESPACE USER PASSWORD.

import org.apache.dubbo.config.ApplicationConfig;
import org.apache.dubbo.config.ProtocolConfig;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.RegistryConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;
import org.apache.dubbo.rpc.model.FrameworkModel;

public class Dubbo {
    public interface Greeter {
        String greet(String name);
    }

    public static void main(String[] arguments) {
        try {
            Thread.currentThread().setContextClassLoader(Dubbo.class.getClassLoader());
            var registry = "nacos://%s?namespace=%s&username=%s&password=%s".formatted((Object[]) arguments);
            var service = new ServiceConfig<Greeter>();
            service.setInterface(Greeter.class);
            service.setRef(name -> "hello " + name);
            application("provider", registry).protocol(new ProtocolConfig("dubbo", -1)).service(service).start();

            var reference = new ReferenceConfig<Greeter>();
            reference.setInterface(Greeter.class);
            reference.setScope("remote");
            reference.setTimeout(20_000);
            application("consumer", registry).reference(reference).start();
            Runtime.getRuntime().halt(reference.get().greet("you").equals("hello you") ? 0 : 1);
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    static DubboBootstrap application(String name, String registry) {
        var application = new ApplicationConfig(name);
        application.setQosEnable(false);
        return DubboBootstrap.newInstance(new FrameworkModel()).application(application).registry(new RegistryConfig(registry));
    }
}
