// Runs in a client's pod as `load PREFIX`, with etcd's own client and etcdctl's variables.
//
// It writes, reads and watches keys under the prefix, and creates /tmp/started after its first write. Once /tmp/stop exists
// and writes succeed, it prints how many have failed and the longest pause. It fails on a stale read, a missed event or a lost write.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	etcd "go.etcd.io/etcd/client/v3"
)

const (
	writers        = 2
	writeInterval  = 100 * time.Millisecond
	requestTimeout = 10 * time.Second
	runTimeout     = 15 * time.Minute
)

type results struct {
	sync.Mutex
	// The revision of each acknowledged write.
	revisions map[string]int64
	failed    int
	pause     time.Duration
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect() *etcd.Client {
	files := transport.TLSInfo{
		TrustedCAFile: os.Getenv("ETCDCTL_CACERT"),
		CertFile:      os.Getenv("ETCDCTL_CERT"),
		KeyFile:       os.Getenv("ETCDCTL_KEY"),
	}
	return must(etcd.New(etcd.Config{Endpoints: []string{os.Getenv("ETCDCTL_ENDPOINTS")}, TLS: must(files.ClientConfig())}))
}

// Puts a key, and reads it back on another connection, which can lead to another pod. Returns the revision, or 0.
func putAndGet(writer, reader *etcd.Client, key string) int64 {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	put, err := writer.Put(ctx, key, "value")
	if err != nil {
		log.Printf("cannot put %s: %v", key, err)
		return 0
	}
	if got, err := reader.Get(ctx, key); err == nil && got.Count != 1 {
		log.Fatalf("a read has missed %s", key)
	}
	return put.Header.Revision
}

func (all *results) write(reader *etcd.Client, prefix string) {
	writer := connect()
	last := time.Now()
	ticks := time.Tick(writeInterval)
	for count := 0; ; count++ {
		<-ticks
		_, notStopped := os.Stat("/tmp/stop")
		key := fmt.Sprint(prefix, count)
		revision := putAndGet(writer, reader, key)
		all.Lock()
		if revision == 0 {
			all.failed++
		} else {
			all.revisions[key] = revision
			all.pause = max(all.pause, time.Since(last))
			last = time.Now()
		}
		all.Unlock()
		if revision != 0 && notStopped == nil {
			return
		}
	}
}

func main() {
	time.AfterFunc(runTimeout, func() { log.Fatal("timed out") })
	ctx := context.Background()
	prefix := os.Args[1]
	reader := connect()
	first := must(reader.Put(ctx, prefix, "")).Header.Revision
	events := reader.Watch(ctx, prefix, etcd.WithPrefix(), etcd.WithRev(first))
	must(os.Create("/tmp/started"))

	all := results{revisions: map[string]int64{}}
	var running sync.WaitGroup
	for number := range writers {
		running.Add(1)
		go func() {
			defer running.Done()
			all.write(reader, fmt.Sprintf("%s%d/", prefix, number))
		}()
	}
	running.Wait()

	byRevision := etcd.WithSort(etcd.SortByModRevision, etcd.SortAscend)
	stored := must(reader.Get(ctx, prefix, etcd.WithPrefix(), byRevision)).Kvs
	acknowledged := len(all.revisions)
	var received []*etcd.Event
	for _, entry := range stored {
		for len(received) == 0 {
			response := <-events
			received = must(response.Events, response.Err())
		}
		if received[0].Kv.ModRevision != entry.ModRevision {
			log.Fatalf("the watch has %v instead of %v", received[0].Kv, entry)
		}
		received = received[1:]
		if all.revisions[string(entry.Key)] == entry.ModRevision {
			delete(all.revisions, string(entry.Key))
		}
	}
	if len(all.revisions) > 0 {
		log.Fatalf("these writes are lost: %v", all.revisions)
	}
	fmt.Printf("%d writes, %d failed, longest pause %.1f s\n", acknowledged+all.failed, all.failed, all.pause.Seconds())
}
