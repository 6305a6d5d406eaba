// Registers, subscribes, publishes and listens. Arguments: HOST:PORT NAMESPACE USER PASSWORD.
package main

import (
	"log"
	"net/netip"
	"os"
	"time"

	"github.com/nacos-group/nacos-sdk-go/v2/clients"
	"github.com/nacos-group/nacos-sdk-go/v2/common/constant"
	"github.com/nacos-group/nacos-sdk-go/v2/model"
	"github.com/nacos-group/nacos-sdk-go/v2/vo"
)

func main() {
	server := netip.MustParseAddrPort(os.Args[1])
	settings := vo.NacosClientParam{
		ClientConfig: &constant.ClientConfig{
			NamespaceId: os.Args[2], Username: os.Args[3], Password: os.Args[4],
			CacheDir: "cache", LogDir: "log", NotLoadCacheAtStart: true,
		},
		ServerConfigs: []constant.ServerConfig{{IpAddr: server.Addr().String(), Port: uint64(server.Port())}},
	}

	configs := must(clients.NewConfigClient(settings))
	contents := make(chan string, 100)
	config := vo.ConfigParam{DataId: "go.yaml", Group: "G", OnChange: func(_, _, _, content string) { contents <- content }}
	must(0, configs.ListenConfig(config))
	for _, config.Content = range []string{"a: 1", "a: 2"} {
		if !must(configs.PublishConfig(config)) || must(configs.GetConfig(config)) != config.Content {
			log.Fatal("the config is not read back")
		}
		await(contents, config.Content)
	}

	naming := must(clients.NewNamingClient(settings))
	other := must(clients.NewNamingClient(settings))
	counts := make(chan int, 100)
	count := func(instances []model.Instance, _ error) { counts <- len(instances) }
	must(0, naming.Subscribe(&vo.SubscribeParam{ServiceName: "Go", SubscribeCallback: count}))
	instance := vo.RegisterInstanceParam{ServiceName: "Go", Ip: "10.0.0.1", Port: 80, Weight: 1, Enable: true, Healthy: true, Ephemeral: true}
	must(naming.RegisterInstance(instance))
	instance.Port = 81
	must(other.RegisterInstance(instance))
	await(counts, 2)
	other.CloseClient()
	await(counts, 1)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func await[T comparable](events chan T, wanted T) {
	for deadline := time.After(time.Minute); ; {
		select {
		case event := <-events:
			if event == wanted {
				return
			}
		case <-deadline:
			log.Fatal("the listener did not get ", wanted)
		}
	}
}
