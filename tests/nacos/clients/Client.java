// Registers, subscribes, publishes and listens. Arguments: HOST:PORT NAMESPACE USER PASSWORD.

import com.alibaba.nacos.api.NacosFactory;
import com.alibaba.nacos.api.config.listener.AbstractListener;
import com.alibaba.nacos.api.naming.listener.NamingEvent;
import module java.base;

public class Client {
    public static void main(String[] arguments) {
        try {
            run(arguments);
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        Runtime.getRuntime().halt(0);
    }

    static void run(String[] arguments) throws Exception {
        var properties = new Properties();
        var names = List.of("serverAddr", "namespace", "username", "password");
        for (int at = 0; at < names.size(); at++) {
            properties.put(names.get(at), arguments[at]);
        }

        var configs = NacosFactory.createConfigService(properties);
        var contents = new LinkedBlockingQueue<Object>();
        check(configs.getConfig("java.yaml", "G", 20_000) == null, "the config is absent");
        configs.addListener("java.yaml", "G", new AbstractListener() {
            public void receiveConfigInfo(String content) {
                contents.add(String.valueOf(content));
            }
        });
        for (var content : List.of("a: 1", "a: \u4e2d & +")) {
            check(configs.publishConfig("java.yaml", "G", content, "yaml"), "it is published");
            check(content.equals(configs.getConfig("java.yaml", "G", 20_000)), "it is read back");
            await(contents, content);
        }
        check(configs.removeConfig("java.yaml", "G"), "it is removed");
        await(contents, "null");

        var naming = NacosFactory.createNamingService(properties);
        var counts = new LinkedBlockingQueue<Object>();
        naming.registerInstance("Java", "G", "10.0.0.1", 80);
        naming.subscribe("Java", "G", event -> counts.add(((NamingEvent) event).getInstances().size()));
        var other = NacosFactory.createNamingService(properties);
        other.registerInstance("Java", "G", "10.0.0.2", 80, "B");
        await(counts, 2);
        check(naming.selectOneHealthyInstance("Java", "G", List.of("B")).getIp().equals("10.0.0.2"), "a cluster is selected");
        check(naming.getServicesOfServer(1, 10, "G").getData().contains("Java"), "the service is listed");
        other.deregisterInstance("Java", "G", "10.0.0.2", 80, "B");
        await(counts, 1);
    }

    static void await(BlockingQueue<Object> events, Object wanted) throws Exception {
        Object event;
        do {
            event = events.poll(60, TimeUnit.SECONDS);
            check(event != null, "the listener gets " + wanted);
        } while (!event.equals(wanted));
    }

    static void check(boolean holds, String expectation) {
        if (!holds) {
            throw new AssertionError("expected: " + expectation);
        }
    }
}
