using System;
using System.Diagnostics;
using System.IO;
using System.Linq;
using System.Net;
using System.Net.Sockets;

namespace Kvorum.Tests
{
    /// <summary>The life of the child. Its only seed never answers, so a working proxy replies with CLUSTERDOWN.</summary>
    public static class WithoutCluster
    {
        private static readonly TcpListener Silent = Listening(0);
        internal static readonly string Seed = Silent.LocalEndpoint.ToString();

        public static void TwoApplicationsStartAtOnceAndEachHasOneProxy()
        {
            using (Application first = Start())
            using (Application second = Start())
            {
                Check.That(first.Port != second.Port, "they have the same port");
                foreach (Application application in new[] { first, second })
                {
                    Check.Contains(application.Ask("PING"), "-CLUSTERDOWN");
                    Check.That(application.Output.Split('\n').Count(line => line.Contains("proxy started")) == 1, application.Output);
                }
            }
        }

        public static void AKilledParentLeavesNoChild() => EndsWithParent(application => application.Kill());

        public static void AParentThatEndsLeavesNoChild() => EndsWithParent(application => application.End());

        public static void AKilledChildReturnsOnItsPort()
        {
            using (Application application = Start())
            {
                Check.Contains(application.Ask("PING"), "-CLUSTERDOWN");
                for (int index = 0; index < 3; index++)
                {
                    application.Child(index).Kill();
                    // This client waits for the next child, which later ones start after a delay.
                    application.Await("restarts in (.*)", index);
                    Check.Contains(application.Ask("PING"), "-CLUSTERDOWN");
                }
            }
        }

        public static void ASignalToTheProcessGroupLeavesTheChildToItsParent()
        {
            using (Application application = Start())
            {
                Process child = application.Child();
                if (Environment.OSVersion.Platform == PlatformID.Unix)
                {
                    Process.Start("sh", $"-c \"kill -INT {child.Id}; kill -TERM {child.Id}\"").WaitForExit();
                }
                Check.Contains(application.Ask("PING"), "-CLUSTERDOWN");
                Check.That(!application.Output.Contains("stopping"), application.Output);
            }
        }

        public static void WhileRestartsFailTheyBackOffAndThePortStaysTaken()
        {
            // The test takes the child's HTTP port away, so that it cannot start.
            TcpListener http = Listening(0);
            int httpPort = ((IPEndPoint)http.LocalEndpoint).Port;
            http.Stop();
            using (Application application = Start("KVORUM_PROXY_HTTP_PORT=" + httpPort))
            {
                Check.Contains(application.Ask("PING"), "-CLUSTERDOWN");
                int started = 0;
                do
                {
                    Process child = application.Child(started++);
                    child.Kill();
                    child.WaitForExit();
                    http = TryListening(httpPort);
                }
                while (http == null);
                application.Await("cannot start: .*(http-port)");
                application.Await("restarts in (400) ms");
                Check.That(!CanBind(application.Port), "another process can take the port");
                using (TcpClient early = application.Connect("SET late write"))
                {
                    Check.That(IsClosedWithoutReply(early), "a request has waited for the next child");
                }
                http.Stop();
                application.Child(started);
                Check.Contains(application.Ask("PING"), "-CLUSTERDOWN");
            }
        }

        public static void SettingsReachTheConnectionStringAndTheChild()
        {
            using (Application application = Start(
                "KVORUM_PROXY_SEEDS=not a seed", "SEEDS_IN_CODE=" + Seed, "KVORUM_PROXY_PORT=tcp://10.0.0.1:6379",
                "KVORUM_CLIENT_PASSWORD=s3 cret=", "APPSETTING_KVORUM_CLIENT_PASSWORD=s3 cret=",
                "KVORUM_CLIENT_OPTIONS=defaultDatabase=1,name=shop,"))
            {
                string options = "abortConnect=false,syncTimeout=10000,defaultDatabase=1,name=shop,password=s3 cret=";
                Check.That(application.ConnectionString == $"127.0.0.1:{application.Port},{options}", application.ConnectionString);
                if (Environment.OSVersion.Platform == PlatformID.Unix)
                {
                    foreach (string file in new[] { "cmdline", "environ" })
                    {
                        Check.That(!File.ReadAllText($"/proc/{application.Child().Id}/{file}").Contains("s3 cret"), "the password is in " + file);
                    }
                }
            }
        }

        public static void AWrongSettingIsNamed()
        {
            string[][] cases =
            {
                new[] { "KVORUM_PROXY_SEEDS=", "set KVORUM_PROXY_SEEDS" },
                new[] { "KVORUM_PROXY_UPSTREAM_CACERT=absent.crt", "absent.crt" },
                new[] { "KVORUM_PROXY_PORT=" + Seed.Split(':')[1], "cannot listen on " + Seed },
                new[] { "KVORUM_EXECUTABLE=absent", "absent does not exist" },
                new[] { "KVORUM_CLIENT_PASSWORD=s3,cret", "KVORUM_CLIENT_PASSWORD contains a comma" },
                new[] { "KVORUM_CLIENT_OPTIONS=old-cache:6380,password=s3", "and no address" },
            };
            foreach (string[] wrong in cases)
            {
                using (Application application = Start(wrong[0]))
                {
                    string message = application.Await("^failed: (.*)");
                    Check.Contains(message, wrong[1]);
                    Check.That(!message.Contains("=s3") && !message.Contains("s3,"), message);
                }
            }
        }

        internal static bool CanBind(int port)
        {
            using (Socket socket = new Socket(AddressFamily.InterNetwork, SocketType.Stream, ProtocolType.Tcp))
            {
                socket.SetSocketOption(SocketOptionLevel.Socket, SocketOptionName.ReuseAddress, true);
                try
                {
                    socket.Bind(new IPEndPoint(IPAddress.Loopback, port));
                    socket.Listen(1);
                    return true;
                }
                catch (SocketException)
                {
                    return false;
                }
            }
        }

        private static Application Start(params string[] settings) =>
            new Application(new[] { "KVORUM_PROXY_SEEDS=" + Seed, "KVORUM_PROXY_FAILOVER_HOLD_MS=100" }.Concat(settings).ToArray());

        private static void EndsWithParent(Action<Application> end)
        {
            using (Application application = Start())
            {
                Check.Contains(application.Ask("PING"), "-CLUSTERDOWN");
                Process child = application.Child();
                end(application);
                Check.Eventually(() => child.HasExited || IsZombie(child), "the child has exited");
                Check.Eventually(() => CanBind(application.Port), "the port is free");
            }
        }

        /// <summary>In a container, nothing may wait for orphans.</summary>
        private static bool IsZombie(Process process)
        {
            try
            {
                return File.ReadAllText($"/proc/{process.Id}/stat").Contains(") Z ");
            }
            catch (IOException)
            {
                return false;
            }
        }

        private static bool IsClosedWithoutReply(TcpClient client)
        {
            try
            {
                return client.Client.Receive(new byte[1]) == 0;
            }
            catch (SocketException error)
            {
                return error.SocketErrorCode != SocketError.TimedOut;
            }
        }

        private static TcpListener TryListening(int port)
        {
            try
            {
                return Listening(port);
            }
            catch (SocketException)
            {
                return null;
            }
        }

        private static TcpListener Listening(int port)
        {
            TcpListener listener = new TcpListener(IPAddress.Loopback, port);
            listener.Start();
            return listener;
        }
    }
}
